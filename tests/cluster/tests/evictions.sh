# evictions [PART...]: which faults reset which connections, on the node and in pods. The default is all parts.
#
# worker-2 has no prismesh, for contrast.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers=worker-1
protected="$control_planes $workers"
unprotected=worker-2
leaders_per_node=4

recover() {
    within 180 all_ready
    within 120 prints '^\S+ \S+ \S+$' kubectl get endpointslice kubernetes -o 'jsonpath={.endpoints[*].addresses[0]}'
    wait_for_apiservers worker-1
    for node in $workers $unprotected; do within 120 all_lead "$node"; done
}

# start_watches NODE --http1.1|--http2: twelve watches through the load balancer's address. Over HTTP/1.1, they stand in for `exec`.
start_watches() {
    on "$1" "for number in {1..12}; do
        systemd-run --quiet --collect --unit watch-\$number curl --silent $2 --output /dev/null --cacert /shared/ca.crt \
            --cert /shared/admin.crt --key /shared/admin.key 'https://10.88.0.10:6443/api/v1/namespaces?watch=1'
    done"
    sleep 3
    has_watches "$1" 12
}

count_watches() { on "$1" "systemctl list-units --no-legend --state running 'watch-*' | wc -l"; }

has_watches() { prints "^$2\$" count_watches "$1"; }

stop_watches() { on "$1" "systemctl stop 'watch-*'"; }

machine-pauses() {
    step "A control-plane machine pauses for 6 s, and sessions on the nodes go on"
    each "$workers $unprotected" start_watches --http1.1
    links cp-2 all down
    sleep 6
    links cp-2 all
    sleep 10
    each "$workers $unprotected" has_watches 12
    recover

    step "An apiserver hangs for good, and the sessions end after 30 s"
    on cp-2 pkill -STOP -x kube-apiserver
    sleep 25
    has_watches worker-1 12
    within 15 has_watches worker-1 '([0-9]|1[01])'
    sleep 2
    echo "        sessions left of 12: $(count_watches worker-1); without prismesh $(count_watches $unprotected)"
    on cp-2 pkill -CONT -x kube-apiserver
    each "$workers $unprotected" stop_watches
    recover
}

requests-hang() { control_plane_fault "Nothing reads an apiserver's audit log" block_audit_log 'on $victim pkill -CONT -x containerd'; }

# containerd reads the log. Some requests fill the pipes, so that the fault begins at once.
block_audit_log() {
    # Clients leave only for an apiserver that has been ready and faultless for 30 s.
    sleep 30
    on "$victim" pkill -STOP -x containerd
    curl --silent --insecure --max-time 2 --fail-early "https://$(address "$victim"):6443/version?[1-5000]" >/dev/null || true
    within 15 prints 'no answer' on worker-1 prismesh status
}

flows-dropped() {
    each "$workers $unprotected" start_watches --http2
    control_plane_fault "A firewall loses its table, and drops the workers' open connections" \
        'each "$workers $unprotected" drop_flows' 'each "$workers $unprotected" on nft delete table ip lost'
    each "$workers $unprotected" stop_watches
}

# Drops the answers on the node's open connections to port 6443, also those of its pods.
drop_flows() {
    local ports
    ports=$(on "$1" 'conntrack --dump --proto tcp --state ESTABLISHED 2>/dev/null' | sed -nE 's/.* sport=6443 dport=([0-9]+) .*/\1/p' | sort -u | paste -sd,)
    on "$1" nft --file - <<-EOF
		table ip lost {
		  chain arrival { type filter hook prerouting priority -400; tcp sport 6443 tcp dport { $ports } drop; }
		  chain departure { type filter hook postrouting priority 400; tcp dport 6443 tcp sport { $ports } drop; }
		}
	EOF
    if [[ $1 == "$unprotected" ]]; then
        sleep 10
        has_watches "$1" 12
    else
        within 15 has_watches "$1" 0
    fi
}

readyz-flaps() {
    step "An apiserver passes /readyz only now and then, because its etcd member runs for 1.5 s in every 6 s"
    local share
    # Shows that the count works.
    (($(connections_to cp-2 worker-1) > 10))
    on cp-2 "systemd-run --quiet --collect --unit flaps --property RuntimeMaxSec=180 \
        bash -c 'while pkill -STOP -x etcd; do sleep 4.5; pkill -CONT -x etcd; sleep 1.5; done'"
    sleep 12
    each "cp-2 $workers $unprotected" save_share
    on cp-2 'systemctl stop flaps; pkill -CONT -x etcd'
    echo "        of 100 new connections, it got $(<share-cp-2) of its own node, $(<share-worker-1) of a worker, and $(<share-$unprotected) without prismesh"
    for share in share-{cp-2,worker-1}; do (($(<"$share") <= 2)); done
    recover
}

save_share() { connections_to cp-2 "$1" >"share-$1"; }

# connections_to APISERVER NODE: makes 100 connections to the load balancer's address, and prints how many reach that apiserver.
connections_to() {
    on "$2" "for _ in {1..100}; do
        curl --silent --insecure --max-time 2 --output /dev/null --write-out '%{certs}' https://10.88.0.10:6443/version | grep -m1 'DNS:$1' || true
        sleep 0.3
    done | wc -l"
}

(($#)) || set -- machine-pauses requests-hang flows-dropped readyz-flaps
step "kubeadm $version creates a cluster whose apiservers write an audit log"
each "lb $protected $unprotected" start_machine
start_haproxy lb 6443
each "$control_planes" on 'mkdir -p /etc/kubernetes/pki
    printf "%s\n" "apiVersion: audit.k8s.io/v1" "kind: Policy" "rules: [{level: Metadata}]" >/etc/kubernetes/pki/audit.yaml'
run_kubeadm 10.88.0.10:6443 "$workers $unprotected"
for node in $control_planes; do
    on "$node" "systemctl stop kubelet; pkill -KILL -x kube-apiserver
        sed -i 's|^    - kube-apiserver\$|&\n    - --audit-policy-file=/etc/kubernetes/pki/audit.yaml\n    - --audit-log-path=-|' /etc/kubernetes/manifests/kube-apiserver.yaml
        sleep 1; systemctl start kubelet"
    within 180 kubectl --server "https://$(address "$node"):6443" --request-timeout 5s get --raw /readyz
done
each "$protected $unprotected" start_pod_network
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
each "$workers $unprotected" start_leaders
package
recover
for part in "$@"; do "$part"; done
