# `prismesh enable --pods` protects kubelet, kube-proxy and pods, and fails open. The arguments select parts; the default is all.
#
# worker-3 has no prismesh, for contrast.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"
source "$here/tests/redirect/commands.sh"
source "$here/tests/redirect/control-plane.sh"
source "$here/tests/redirect/drill.sh"
source "$here/tests/redirect/new-nodes.sh"

workers="worker-1 worker-2"
protected="$control_planes $workers"
unprotected=worker-3
leaders_per_node=4

# Pods are covered, and the clients of the load balancer use the agent. On a control-plane node, kubelet is no such client.
is_protected() {
    wait_for_apiservers "$1"
    within 60 redirect_is_active "$1"
    within 60 covers_all_pods "$1"
    within 90 is_redirected "$1" kube-proxy
    [[ $1 == cp-* ]] || within 90 is_redirected "$1" kubelet
}

# Waits until the cluster is as it was before a fault.
recover() {
    within 180 all_ready
    within 180 add_ons_ready
    each "$protected" is_protected
    for node in $workers worker-3; do within 120 all_lead "$node"; done
}

policies() {
    step "A pod that may reach the API still can, and a pod that may not still cannot"
    quietly kubectl apply -f "$here/add-ons/policies.yaml"
    each "worker-3 worker-1" start_pods_with_policies
    # The steering of an earlier fault may have reached the new pod before its policy did.
    within 60 steers_no_pod worker-1
    within 60 lacks prismesh-pods in_pod denied-worker-1 nft list tables
    each "worker-3 worker-1" check_policies
    step "The same holds while pods are steered"
    links cp-1 worker-1 down
    check_policies_while_steered
    links cp-1 worker-1
    wait_for_apiservers worker-1
    quietly kubectl delete pods -l 'role in (denied, api-only)'
}

steers_no_pod() { on "$1" prismesh status --json | jq -e '.pods.steered == 0'; }

check_policies_while_steered() {
    within 30 prints prismesh-pods in_pod api-only-worker-1 nft list tables
    within 30 prints prismesh-pods in_pod client-worker-1 nft list tables
    check_policies worker-1
    lacks prismesh-pods in_pod denied-worker-1 nft list tables
}

start_pods_with_policies() {
    start_client "$1" denied
    start_client "$1" api-only
    # A policy is in force when its pod cannot reach the load balancer, which the pod without a policy can.
    local load_balancer=(curl --silent --insecure --max-time 3 --output /dev/null https://10.88.0.10:6443/version)
    within 30 in_pod "client-$1" "${load_balancer[@]}"
    for role in denied api-only; do within 60 cannot_connect in_pod "$role-$1" "${load_balancer[@]}"; done
}

check_policies() {
    for _ in 1 2 3; do
        pod_reaches_api "client-$1"
        pod_reaches_api "api-only-$1"
        cannot_connect pod_reaches_api "denied-$1"
    done
}

# outage COMMAND...: the command takes the load balancer away. Returns after 70 s, while the outage goes on.
outage() {
    local before lost began=$SECONDS
    before=$(ready_since $protected) lost=$(lost_leases $workers)
    "$@"
    for second in 10 70; do
        sleep $((began + second > SECONDS ? began + second - SECONDS : 0))
        for node in $workers; do new_service_answers "$node" 5; done
        prints 'does not' new_service_answers worker-3 5
    done
    prints NotReady kubectl get node worker-3
    [[ $(ready_since $protected) == "$before" && $(lost_leases $workers) == "$lost" ]]
}

# This is the first fault, so that it would hit connections of worker-2 that are older than `enable`.
load-balancer-silent() {
    step "The load balancer is silent for 70 s"
    outage links lb all down
    links lb all
    recover
}

load-balancer-killed() {
    step "The load balancer is killed for 70 s"
    outage kill_load_balancer
    step "The root service is killed and restarted, which ends no connection and no redirect"
    keeps_connections worker-1 interrupt_root_service worker-1
    step "A worker reboots with a typo in its configuration, while the load balancer is still dead"
    on worker-2 'echo "max-conections: 1" >/etc/prismesh/config.yaml'
    reboot_machine worker-2
    within 120 has_renewed_lease worker-2 "$EPOCHSECONDS"
    within 120 pod_reaches_api client-worker-2
    within 120 new_service_answers worker-2 5
    within 60 redirect_is_active worker-2
    within 30 prints '^degraded: .*max-conections' verdict_of worker-2
    on worker-2 rm /etc/prismesh/config.yaml
    within 30 lacks max-conections on worker-2 prismesh status --json
    on lb systemctl start haproxy
    recover
}

agent-fails() {
    step "For 70 s, the agent of worker-1 cannot start. The agent of worker-2 is frozen, and later removed"
    local before root_service began=$EPOCHSECONDS drop_in=/run/systemd/system/prismesh.service.d/broken.conf
    before=$(ready_since $protected) root_service=$(on worker-1 systemctl show --property MainPID prismesh-root)
    on worker-1 "mkdir -p ${drop_in%/*}; printf '[Service]\nExecStart=\nExecStart=/bin/false\n' >$drop_in
        systemctl daemon-reload; systemctl kill --signal KILL prismesh"
    on worker-2 systemctl kill --signal STOP prismesh
    sleep 4
    for node in $workers; do
        quietly on "$node" curl --silent --show-error --fail --insecure --max-time 3 https://10.88.0.10:6443/version
        pod_reaches_api "client-$node"
    done
    within 40 has_renewed_lease worker-2 $((began + 1))
    quietly on worker-2 dpkg --remove prismesh
    within 40 has_renewed_lease worker-2 "$EPOCHSECONDS"
    sleep $((began + 70 > EPOCHSECONDS ? began + 70 - EPOCHSECONDS : 0))
    for node in $workers; do new_service_answers "$node" 5; done
    [[ $(ready_since $protected) == "$before" ]]
    # Each start of the root service would cost a request.
    [[ $(on worker-1 systemctl show --property MainPID prismesh-root) == "$root_service" ]]
    has_no_process worker-2
    has_no_table worker-2
    on worker-1 "rm $drop_in; systemctl daemon-reload; systemctl reset-failed; systemctl restart prismesh"
    install_package worker-2
    quietly on worker-2 prismesh enable --pods
    recover
}

# has_counted MACHINE SERIES: this counter of the redirect is above 0.
has_counted() { prints "^prismesh_redirect_$2.* [1-9]" on "$1" curl --silent http://127.0.0.1:7446/metrics; }

# connections_of MACHINE PROGRAM: prints the local addresses of the program's connections to the load balancer's address.
connections_of() { on "$1" ss -Htnp state established dst 10.88.0.10:6443 | awk -v name="\"$2\"" 'index($5, name) { print $3 }' | sort | grep .; }

# watch_notices NAME: within 8 s the watch on worker-1 shows a new ConfigMap, or has ended.
watch_notices() {
    quietly kubectl create configmap "$1"
    within 8 on worker-1 "grep -q $1 /run/watched || ! systemctl is-active kubectl"
}

flush() {
    local before kubelet
    before=$(ready_since worker-1) kubelet=$(connections_of worker-1 kubelet)
    on worker-1 'rm -f /run/watched; systemd-run --quiet --collect --unit kubectl --property StandardOutput=file:/run/watched \
        kubectl --server https://10.88.0.10:6443 --certificate-authority /shared/ca.crt \
        --client-certificate /shared/admin.crt --client-key /shared/admin.key get configmaps --watch'
    within 30 on worker-1 test -s /run/watched
    is_redirected worker-1 kubectl

    step "The connections of kubelet and of a watch survive conntrack -F"
    quietly on worker-1 conntrack -F
    watch_notices after-conntrack
    within 30 has_renewed_lease worker-1 "$EPOCHSECONDS"
    within 60 has_counted worker-1 'repairs_total.*conntrack'
    is_redirected worker-1 kubectl
    prints "$kubelet" connections_of worker-1 kubelet

    step "After nft flush ruleset, the rules return, and no client hangs"
    on worker-1 'iptables-save >/run/iptables; nft flush ruleset'
    watch_notices after-flush
    within 30 has_renewed_lease worker-1 "$EPOCHSECONDS"
    within 60 has_counted worker-1 'repairs_total.*rules'
    prints 'loaded the rules again' on worker-1 journalctl --unit prismesh-root
    on worker-1 'systemctl stop kubectl 2>/dev/null || true'
    quietly kubectl delete configmap after-conntrack after-flush
    # Nothing restores the rules of the pod network and of the ingress's host port. kube-proxy takes up to a minute.
    on worker-1 iptables-restore /run/iptables
    within 120 new_service_answers worker-1 5
    recover
    [[ $(ready_since worker-1) == "$before" ]]
}

# The leader stands in for kube-vip as a DaemonSet, which moves the VIP only when it loses its lease.
vip-lease() {
    step "A leader in the host network of cp-1 loses its lease when the apiserver of cp-1 hangs"
    local victim=cp-1 leaders_per_node=1 lost
    host_network=true start_leaders cp-1
    expose_leader cp-1
    lost=$(lost_leases cp-1)
    on cp-1 pkill -STOP -x kube-apiserver
    within 30 has_logged lost cp-1 $((lost + 1))
    on cp-1 pkill -CONT -x kube-apiserver
    within 60 kubectl delete pod leader-cp-1-1 --now --ignore-not-found
}

run_parts() {
    local part
    for part in "$@"; do "$part"; done
}

faults() { run_parts load-balancer-{silent,killed} apiserver-silent vip-lease recover policies agent-fails flush; }

control-plane() { run_parts apiserver-killed rolling-restart agents-restarted etcd-frozen all-down; }

# `idle` must end within 20 minutes, before the root services renew their watches.
(($#)) || set -- refusals drill idle secret faults control-plane key-rotation late-join single-file new-control-plane disable ansible
create_cluster "$workers worker-3"
start_add_ons "$protected worker-3"
each "$workers worker-3" start_client
for node in $workers worker-3; do within 60 new_service_answers "$node" 5; done
each "$workers worker-3" start_leaders
older=$(connections_of worker-1 kubelet)
enable_everywhere
step "The reset of kubelet's older connection is logged and counted"
prints "$older" on worker-1 "journalctl --unit prismesh-root | grep 'reset connections .*reason=bypass'"
within 60 has_counted worker-1 'resets_total.*bypass'
run_parts "$@"
