# `enable` and the root service with the files of other installers, and through a node's life. The arguments select parts; the default is all.
#
# No installer and no kubelet runs here. etcd and two apiservers are plain units, and each part lays out the files that it needs.
# lb has no prismesh, and is the control of each experiment.
source "$(dirname "$0")/../guides.sh"
control_planes="cp-1 cp-2"
nodes="$control_planes worker-1"
state=/var/lib/prismesh-root
source "$here/tests/installers/cluster.sh"
source "$here/tests/installers/history.sh"
source "$here/tests/installers/layouts.sh"
source "$here/tests/installers/life.sh"
source "$here/tests/installers/trust.sh"

# enables MACHINE LEVEL FLAG...: `enable` succeeds, and prints this verdict.
enables() {
    local output
    output=$(on "$1" prismesh enable "${@:3}" 2>&1) || { echo "$output" >&2 && return 1; }
    prints "\b$2\b" echo "${output,,}"
}

# Joins the lines of a message that was wrapped.
unwrapped() { "$@" 2>&1 | tr -s '[:space:]' ' '; }

# refuses MACHINE PATTERN FLAG...: `enable` fails with this reason, and leaves nothing on the machine.
refuses() {
    fails_with "$2" unwrapped on "$1" prismesh enable "${@:3}"
    on "$1" test ! -e $state
    has_no_table "$1"
}

findings_of() { on "$1" prismesh status --json | jq -r '.verdict | "\(.level): \(.findings | tostring)"'; }

# becomes MACHINE LEVEL [PATTERN]: waits for this verdict, with a finding that matches.
becomes() { within 90 prints "^$2: .*${3-}" findings_of "$1"; }

# has_keyring MACHINE signing|verify-only: the other machines' gossip with cp-1 shows which keyring they have.
has_keyring() {
    case $2 in
        signing) prints "$1 +control-plane " on cp-1 prismesh peers ;;
        verify-only) prints "$1 +worker " on cp-1 prismesh peers && lacks "$1 .* signing" on cp-1 prismesh peers ;;
    esac
}

all_gossip() {
    within 60 has_keyring cp-2 signing
    within 60 has_keyring worker-1 verify-only
}

# request MACHINE SERVER [COMMAND...]: one request with a kubelet's certificate. The command runs curl.
request() {
    on "$1" "${@:3}" curl --silent --show-error --fail --max-time 10 --output /dev/null --cacert /shared/ca.crt \
        --cert /shared/worker-1.crt --key /shared/worker-1.key "https://$2/api/v1/namespaces/default/services/kubernetes"
}

# outlasts_load_balancer MACHINE...
outlasts_load_balancer() {
    kill_load_balancer
    cannot_connect request lb "$endpoint"
    each "$*" request "$endpoint"
    start_load_balancer
}

# outlasts_cp_1 SERVER [COMMAND...]: worker-1 reaches a server that stands for cp-1, while cp-1 refuses connections. With a command,
# the client is a pod, which is steered only after a probe has failed.
outlasts_cp_1() {
    local rule="INPUT -p tcp --dport $port -j REJECT --reject-with tcp-reset"
    request lb "$@"
    on cp-1 iptables -I "$rule"
    cannot_connect request lb "$@"
    within $(($# > 1 ? 10 : 0)) request worker-1 "$@"
    on cp-1 iptables -D "$rule"
}

# Parts whose apiservers have the same flags are neighbours, which saves restarts.
(($#)) || set -- lone-worker no-udp outage flags membership hosts-entry https-proxy roles own-address shared-address certificates-dir credentials false-kubelets rbac secret \
    loopback-name silent-name-server dead-webhooks careful-disable late-load-balancer other-names vagrant other-subnet tunnel \
    openshift kubespray own-proxies enabled-before k3s rke2 k0s k0s-node-local k3s-behind-nat k0s-external-address hosted short-list kops microk8s no-rbac
start_cluster
for part in "$@"; do
    "$part"
    clean_up
done
step "All parts have passed"
