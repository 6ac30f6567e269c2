# Functions for the scripts in tests/. The machines are lb (10.88.0.10), cp-N (10.88.0.1N) and worker-N (10.88.0.20+N).
: "${TEST_BED:?run this with: simulations cluster}"
set -Eeuo pipefail
shopt -s inherit_errexit

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck disable=SC2034 # The scripts use it.
repository=${here%/tests/cluster}
PATH=$here:$PROGRAMS:$PATH
export KUBECONFIG=/run/shared/admin.conf KUBECACHEDIR=/run/kubectl
version=$(kubeadm version -o short)
control_planes="cp-1 cp-2 cp-3"
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
source "$here/checks.sh"
cd /run/shared

on_error() {
    [[ $BASHPID == "$$" ]] || return 0
    echo "FAILED: $BASH_COMMAND"
    echo "This machine has a load average of $(cut -d' ' -f1 /proc/loadavg) on $(nproc) cores."
    local depth=0
    while caller $((depth++)); do :; done
    if [[ ${KEEP-} ]]; then
        echo "The machines stay for an hour. Enter one with: TEST_BED=$TEST_BED $here/on cp-1"
        sleep 3600
    fi
    local logs
    logs=$here/../../target/cluster/failures/$(date +%F-%H%M%S)
    mkdir -p "$logs"
    echo "All logs of the machines and their pods are in $(realpath "$logs")"
    find /run/shared -maxdepth 1 -name '*.log' -exec cp {} "$logs" ';'
    for machine in /run/machines/*; do
        machine=${machine##*/}
        on "$machine" 'nft list table ip prismesh || true; conntrack --dump; ss -tnp' >"$logs/$machine-network" 2>&1 || true
        on "$machine" 'tail --lines 99 /var/lib/prismesh-root/agent.yaml; prismesh status' >"$logs/$machine-settings" 2>&1 || true
        on "$machine" 'journalctl --output short-precise; tail --lines 2000 /var/log/pods/*/*/*.log' >"$logs/$machine" 2>&1 || true
        on "$machine" journalctl --quiet --unit "'prismesh*'" --unit kubelet | grep -Ev 'eviction_manager|cri_stats_provider' | tail -8 | cut -c1-300 || true
    done
}
trap 'on_error >&2' ERR

step() { printf '\n%4d s  %s\n' $SECONDS "$*"; }

# keyring_of MACHINE [ROOT]: prints the keys that the root service has given to the agent. Fails if there are none.
keyring_of() { on "$1" cat "${2-}/var/lib/prismesh-root/agent.yaml" | sed -n 's/^keyring-data: //p' | jq -r . | grep ^prismesh-; }

# each "MACHINE..." FUNCTION ARGUMENT...: calls a function for all machines at once, with the machine as its first argument.
each() {
    local machine job jobs=()
    for machine in $1; do
        "$2" "$machine" "${@:3}" &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job"; done
}

address() { awk -v name="$1" '$2 == name { print $1 }' /run/hosts; }

# link FROM TO [delay=MS] [jitter=SHARE] [loss=SHARE] [rate=BYTES_A_SECOND] [mtu=BYTES] [down]: sets one direction of a link.
link() { echo "$*" >/run/links; }
links() { link "$@" && link "$2" "$1" "${@:3}"; }

start_machine() {
    ip -netns "$1" route replace default via 10.88.0.1
    nsenter --net="/run/netns/$1" boot "$1" "$PROGRAMS" &
    disown
    within 120 on "$1" systemctl is-active containerd
}

reboot_machine() {
    stop_machine "$1"
    start_machine "$1"
}

# Kills all processes of the machine. Its disk stays. So does its network namespace, so that is emptied.
stop_machine() {
    kill -KILL "$(head -1 "$TEST_BED/$1/cgroup.procs")"
    within 60 find "$TEST_BED/$1" -depth -type d -delete
    nsenter --net="/run/netns/$1" bash -ec '
        for device in $(ip -json link | jq -r ".[].ifname" | grep -E "^(veth|overlay)"); do ip link delete $device || true; done
        nft flush ruleset
        conntrack --flush' 2>/dev/null
}

# start_haproxy MACHINE PORT: HAProxy with health checks every two seconds.
start_haproxy() {
    on "$1" 'cat >/etc/haproxy/haproxy.cfg; systemctl start haproxy' <<-EOF
		listen apiservers
		  bind :$2
		  mode tcp
		  balance roundrobin
		  timeout connect 5s
		  timeout client 1h
		  timeout server 1h
		  option httpchk GET /readyz
		  default-server check check-ssl verify none
		  server cp-1 10.88.0.11:6443
		  server cp-2 10.88.0.12:6443
		  server cp-3 10.88.0.13:6443
	EOF
}

# The other usual load balancer: HAProxy on each control-plane node, and a VIP that keepalived moves away from a node whose
# HAProxy is dead. The address is in the overlay network, because the router knows no ARP. All nodes need `start_pod_network`.
vip=10.89.0.100
start_keepalived() {
    start_haproxy "$1" 8443
    on "$1" 'mkdir /etc/keepalived; cat >/etc/keepalived/keepalived.conf; systemctl start keepalived' <<-EOF
		vrrp_script haproxy {
		  script "/usr/bin/curl --silent --fail --insecure --max-time 5 --output /dev/null https://$(address "$1"):8443/livez"
		  user root
		  interval 2
		  fall 2
		  weight -10
		}
		vrrp_instance apiservers {
		  interface overlay0
		  virtual_router_id 1
		  priority $((100 - ${1#cp-}))
		  virtual_ipaddress {
		    $vip/24
		  }
		  track_script {
		    haproxy
		  }
		}
	EOF
}

# Connects the pods of the machine with those of all others, also after a reboot.
start_pod_network() { on "$1" systemctl --quiet enable --now pod-network; }

kill_load_balancer() { on lb systemctl stop haproxy; }

# serve_name ADDRESS: lb answers for api.cluster.test; with an empty address, that the name does not exist. For parts named `dead-name`.
serve_name() {
    on lb "systemctl stop name-server 2>/dev/null || true
        systemd-run --quiet --collect --unit name-server /opt/kubernetes/dns/usr/sbin/dnsmasq --keep-in-foreground \
            --no-resolv --no-hosts --local=/test/ ${1:+--host-record=api.cluster.test,$1}"
}

reaches_name() { quietly on "$1" curl --fail --max-time 10 --cacert /shared/ca.crt https://api.cluster.test:6443/version; }

stop_control_plane() { on "$1" systemctl stop kubelet containerd; }

# As in `kubeadm upgrade`, kubelet stops etcd because its manifest is gone.
stop_etcd() { on "$1" mv /etc/kubernetes/{manifests/etcd.yaml,}; }

# kubelet would wait for minutes for its mirror pods, from the apiserver that has no etcd, before it starts etcd.
start_etcd() {
    on "$1" 'systemctl stop kubelet; pkill -KILL -x kube-apiserver; mv /etc/kubernetes/{etcd.yaml,manifests}; systemctl start kubelet'
}

# Follows `kubeadm init` on cp-1: lets the script itself use kubectl, and stops CoreDNS, which is one of the add-ons of pods.sh.
become_admin() {
    on cp-1 cp /etc/kubernetes/{admin.conf,pki/ca.crt} /shared
    quietly kubectl config set-cluster kubernetes --server https://10.88.0.11:6443 --tls-server-name kubernetes
    awk '/client-certificate-data/ { print $2 }' admin.conf | base64 -d >admin.crt
    awk '/client-key-data/ { print $2 }' admin.conf | base64 -d >admin.key
    within 30 on cp-1 kubectl -n kube-system scale deployment coredns --replicas 0
}

join_node() {
    local key=()
    [[ $1 == cp-* ]] && key=(--certificate-key "$(on cp-1 kubeadm init phase upload-certs --upload-certs 2>/dev/null | tail -1)")
    quietly on "$1" "$(on cp-1 kubeadm token create --print-join-command "${key[@]}")"
}

# create_cluster "WORKER..." [FLAG_OF_KUBEADM_INIT...]: $control_planes and these workers behind the load balancer, without prismesh.
create_cluster() {
    step "kubeadm $version creates a cluster behind HAProxy"
    each "lb $control_planes $1" start_machine
    start_haproxy lb 6443
    run_kubeadm 10.88.0.10:6443 "$@"
}

# run_kubeadm ENDPOINT "WORKER..." [FLAG...]
run_kubeadm() {
    quietly on cp-1 kubeadm init --kubernetes-version "$version" --control-plane-endpoint "$1" --pod-network-cidr 10.244.0.0/16 "${@:3}"
    become_admin
    each "$2" join_node &
    local node workers=$!
    # etcd takes one new member at a time.
    for node in ${control_planes#cp-1}; do join_node "$node"; done
    wait $workers
    within 120 all_ready
}

all_ready() { kubectl wait --for condition=Ready --timeout 5s nodes --all; }

# The output changes when a node stops being Ready, however briefly.
ready_since() { kubectl get nodes "$@" -o 'jsonpath={range .items[*]}{.status.conditions[?(@.type == "Ready")].lastTransitionTime} {end}'; }

has_renewed_lease() { (($(date +%s -d "$(kubectl -n kube-node-lease get lease "$1" -o 'jsonpath={.spec.renewTime}')") > $2)); }

# Prints what prismesh must not change on the nodes in $protected: Kubernetes' files and ConfigMaps, and the processes of the API's clients.
state_of_kubernetes() {
    for node in ${protected:?}; do
        on "$node" 'set -o pipefail; find /etc/kubernetes /etc/cni /var/lib/kubelet/config.yaml -type f -exec sha256sum {} + | sort'
        # On a node that has just joined, kubelet can postpone kube-proxy for many seconds.
        within 60 on "$node" pgrep -x kube-proxy
        # A child has the name of its parent until it has started its own program.
        on "$node" 'pgrep --oldest -x kubelet; pgrep --oldest -x kube-proxy'
    done
    kubectl -n kube-system get configmap kube-proxy kubeadm-config -o 'jsonpath={.items[*].data}'
    kubectl -n kube-public get configmap cluster-info -o 'jsonpath={.data.kubeconfig}'
}

# ready_apiservers MACHINE N: the machine's agent knows exactly N apiservers that are ready.
ready_apiservers() {
    on "$1" prismesh status --json | jq -e "[.upstreams[] | select(.state == \"ready\" and .sources != [\"load_balancer\"])] | length == $2"
}

wait_for_apiservers() { within 120 ready_apiservers "$1" 3; }

# state_of MACHINE ENDPOINT: prints the endpoint's health state.
state_of() { on "$1" prismesh status --json | jq -r ".upstreams[] | select(.endpoint == \"$2\").state"; }

verdict_of() { on "$1" prismesh status --json | jq -r '.verdict | "\(.level): \(.reason) \(.findings)"'; }

# has_verdict MACHINE LEVEL [PATTERN]: the pattern matches a reason or a remedy.
has_verdict() { prints "^$2: .*${3-}" verdict_of "$1"; }

gets_verdict() { within 120 has_verdict "$@"; }

# peers_with_own_keys MACHINE: prints how many live peers have the keys of this control-plane node.
peers_with_own_keys() { on "$1" prismesh status --json | jq '.keys as $own | [.peers[] | select(.alive and .keys == $own)] | length'; }

# finding MACHINE CHECK: prints `RESULT: DETAIL` of one check of `doctor`, whose text output is wrapped.
finding() { on "$1" prismesh doctor --json | jq -r ".[] | select(.id == \"$2\") | .result + \": \" + .detail"; }

# uses_prismesh MACHINE PROGRAM: the program has a connection to the agent, and none to an apiserver or the load balancer.
uses_prismesh() { prints "\"$2\"" on "$1" ss -tnp dport 7445 && lacks "\"$2\"" on "$1" ss -tnp dport 6443; }

# is_redirected MACHINE PROGRAM: the agent has the other end of a connection that the program has made to another port.
is_redirected() {
    local client
    for client in $(on "$1" ss -Htnp state established not dport 7445 | awk -v name="\"$2\"" 'index($5, name) { print $3 }'); do
        [[ $(on "$1" ss -Htn state established sport 7445 dst "$client") ]] && return
    done
    return 1
}

redirect_is_active() { on "$1" prismesh status --json | jq -e 'any(.redirects[]; .state == "active")'; }

# The root service can steer pods, and has found no pod that it cannot cover.
covers_all_pods() {
    on "$1" prismesh status --json | jq -e '.pods.uncovered == 0 and all(.verdict.findings[]; .reason | test("pods") | not)'
}

has_table() { prints '^table ip6? prismesh$' on "$1" nft list tables; }

has_no_table() { lacks ' prismesh$' on "$1" nft list tables; }

has_no_process() { lacks '^prismesh$' on "$1" ps -e -o comm=; }

# cannot_connect COMMAND...: the command runs curl, whose connection is refused or times out.
cannot_connect() { exits_with '7|28' "$@"; }

# keeps_connections MACHINE COMMAND...: while the command runs, a watch through the load balancer's address stays open, and each new
# connection to that address is answered. The load balancer must be dead, so that only the redirect can do this.
keeps_connections() {
    local curl="curl --silent --show-error --fail --http1.1 --cacert /shared/ca.crt --cert /shared/admin.crt --key /shared/admin.key"
    cannot_connect on lb "$curl https://10.88.0.10:6443/version"
    on "$1" "rm -f /run/watched /run/answered
        systemd-run --quiet --unit watch $curl --no-buffer --output /run/watched 'https://10.88.0.10:6443/api/v1/namespaces?watch=1'
        systemd-run --quiet --unit requests sh -c 'while $curl --max-time 10 --output /run/answered https://10.88.0.10:6443/version; do sleep 0.1; done'"
    within 30 on "$1" ls /run/watched /run/answered
    "${@:2}"
    quietly on "$1" 'systemctl status watch; systemctl status requests; systemctl stop watch requests'
}

# Finds the process on a machine and in a pod.
root_service_of() { on "$1" pgrep --full "'^[^ ]*/prismesh root-service'"; }

# has_new_root_service MACHINE OLD_PROCESS
has_new_root_service() { lacks "^$2\$" root_service_of "$1"; }

# Kills the root service, and then stops it as a restart does. systemd or kubelet starts it again.
interrupt_root_service() {
    local signal process
    for signal in KILL TERM; do
        process=$(root_service_of "$1")
        on "$1" kill -s $signal "$process"
        within 90 has_new_root_service "$1" "$process"
        # The new process has time for two reconciles.
        sleep 4
    done
}
