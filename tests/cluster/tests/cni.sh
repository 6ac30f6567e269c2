# cni [package|chart] [PART...]: pods are protected under each pod network, and their policies hold. The default is the package, and all parts.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"
source "$here/networks.sh"

ptp=worker-1 bridge=worker-2 calico=worker-3 cilium=worker-4 cilium_alone=worker-5
workers="$ptp $bridge $calico $cilium $cilium_alone"
protected="$control_planes $workers"
unprotected=worker-6
leaders_per_node=3

start_networks() {
    step "$ptp has ptp, $bridge a bridge and kube-proxy's nftables mode, $calico Calico's rules, $cilium Cilium, and $cilium_alone Cilium without kube-proxy"
    each "$ptp $calico $unprotected" start_pod_network
    use_bridge $bridge
    remove_kube_proxy $cilium_alone
    define_cilium_resources
    start_cilium $cilium kubeProxyReplacement=false
    # With this value, the pods' packets bypass the node's netfilter.
    start_cilium $cilium_alone kubeProxyReplacement=true,bpf.masquerade=true

    quietly kubectl label nodes $control_planes $calico $cilium $cilium_alone $unprotected no-kube-router=
    quietly kubectl apply -f "$here/add-ons/manifests.yaml" --selector '!ingress'
    quietly kubectl apply -f "$here/add-ons/policies.yaml" -f "$here/add-ons/cilium-policies.yaml"
    within 60 prints '^table ip kube-proxy$' on $bridge nft list tables
    each "$workers" start_clients
    model_calico $calico
    each "$workers $unprotected" start_leaders
    for node in $workers; do within 90 policies_hold "$node"; done
}

# roles NODE allowed|denied: the roles of the policies that the node's network knows.
roles() {
    case $2:$1 in
        denied:*) echo denied internet ;;
        allowed:"$cilium" | allowed:"$cilium_alone") echo client api-only api-entity api-service ;;
        *) echo client api-only ;;
    esac
}

start_clients() { for role in $(roles "$1" allowed) $(roles "$1" denied); do start_client "$1" "$role"; done; }

# Six connections would hit one of three apiservers nine times in ten.
policies_hold() {
    local role
    for role in $(roles "$1" allowed); do
        for _ in {1..6}; do pod_reaches_api "$role-$1" --connect-timeout 0.9 || return; done
    done
    for role in $(roles "$1" denied); do cannot_connect pod_reaches_api "$role-$1" --connect-timeout 3 || return; done
}

is_protected() {
    wait_for_apiservers "$1"
    within 60 covers_all_pods "$1"
    gets_verdict "$1" protected
}

recover() {
    within 180 all_ready
    within 120 prints '^\S+ \S+ \S+$' kubectl get endpointslice kubernetes -o 'jsonpath={.endpoints[*].addresses[0]}'
    each "$workers" is_protected
    for node in $workers $unprotected; do within 120 all_lead "$node"; done
    each "$workers" wait_until_not_steered
}

steered_pods() { on "$1" prismesh status --json | jq -e .pods.steered; }

wait_until_not_steered() { within 120 prints '^0$' steered_pods "$1"; }

# Before prismesh is installed, no network protects its pods.
control() {
    local node
    local -A lost
    choose_victim "Without prismesh, each network loses a lease when an apiserver hangs"
    each "$workers" expose_leader
    for node in $workers; do lost[$node]=$(lost_leases "$node"); done
    on "$victim" pkill -STOP -x kube-apiserver
    for node in $workers; do within 30 has_logged lost "$node" $((lost[$node] + 1)); done
    on "$victim" pkill -CONT -x kube-apiserver
}

policies() {
    choose_victim "Each policy keeps its verdict, also while an apiserver's port is silent"
    each "$workers" policies_hold
    filter_port --insert
    sleep 8
    each "$workers" policies_hold
    prints "$(address "$victim")" kubectl --server "https://$(address "$(another_than "$victim")"):6443" get endpointslice kubernetes
    filter_port --delete
    recover
}

pod_resets() { on "$1" prismesh status --json | jq -e .pods.resets; }

# cuts_nothing TITLE COMMANDS
cuts_nothing() {
    local before
    choose_victim "$1"
    each "$workers" expose_leader
    before=$(for node in $workers; do pod_resets "$node"; done)
    eval "$2"
    recover
    diff <(echo "$before") <(for node in $workers; do pod_resets "$node"; done)
}

# undisturbed COMMAND...: no leader on $workers connects again or loses its lease.
undisturbed() {
    local before
    before="$(count_events connected $workers) $(lost_leases $workers)"
    "$@"
    prints "^$before\$" echo "$(count_events connected $workers) $(lost_leases $workers)"
}

pause() { cuts_nothing "A pause of 3 s cuts nothing" 'undisturbed on $victim "pkill -STOP -x kube-apiserver; sleep 3; pkill -CONT -x kube-apiserver; sleep 12"'; }

etcd-frozen() {
    cuts_nothing "etcd that is frozen on all nodes for 15 s cuts nothing" \
        'each "$control_planes" on pkill -STOP -x etcd; sleep 15; each "$control_planes" on pkill -CONT -x etcd; sleep 5'
}

# The connections are reset some seconds later, as `maintenance harmless-stops` shows.
shutdown() {
    cuts_nothing "The first 10 s of a graceful shutdown cut nothing" \
        'on $victim "systemctl stop kubelet; pkill -x kube-apiserver; sleep 10; pkill -KILL -x kube-apiserver || true; systemctl start kubelet"'
}

# Each process is frozen for longer than the steering lasts, and then killed.
disturb_prismesh() {
    local command process
    for command in run root-service; do
        process=$(within 90 process_of "$1" $command && process_of "$1" $command)
        on "$1" "kill -STOP $process; sleep 4"
        # The pod's own path is open. Without prismesh too, a new connection can meet the failed apiserver.
        within 20 pod_reaches_api "client-$1" --connect-timeout 0.9
        cannot_connect pod_reaches_api "denied-$1" --connect-timeout 0.9
        # A watchdog may have been faster.
        on "$1" "kill -KILL $process 2>/dev/null || true; sleep 4"
        within 20 pod_reaches_api "client-$1" --connect-timeout 0.9
    done
}

process_of() { on "$1" pgrep --full "'^[^ ]*/prismesh $2'"; }

prismesh-fails() {
    step "The agents and the root services are frozen and killed, and no pod notices"
    undisturbed each "$workers" disturb_prismesh
    recover
    choose_victim "The same, after the leaders have been steered away from a silent apiserver"
    each "$workers" expose_leader
    filter_port --insert
    sleep 12
    lacks "$victim" each "$workers" apiservers_of_leaders
    undisturbed each "$workers" disturb_prismesh
    filter_port --delete
    recover
}

# This part changes a network, so it must be the last.
unknown-apiserver() {
    step "If only Cilium's maps know the apiservers, pods are steered, and the verdict says that they cannot be reset"
    start_cilium $cilium_alone kubeProxyReplacement=true,bpf.masquerade=true,socketLB.hostNamespaceOnly=true
    within 120 leaders_dial_cluster_ip
    victim=$(apiservers_of_leaders $cilium_alone | tail -1)
    local resets
    resets=$(pod_resets $cilium_alone)
    filter_port --insert
    # The warning ends if all leaders lose their leases after about 10 s, because their new connections are steered.
    within 8 prints 'steered but not reset' verdict_of $cilium_alone
    sleep 8
    policies_hold $cilium_alone
    prints "^$resets\$" pod_resets $cilium_alone
    filter_port --delete
}

leaders_dial_cluster_ip() {
    restart_leaders $cilium_alone
    prints 10.96.0.1:443 on $cilium_alone ip -all netns exec ss -tn
}

installation=${1-package}
(($# > 1)) || set -- "$installation" control power-loss hang two-hangs restart-in-hang network-gap slow stalls etcd-stopped \
    policies pause etcd-frozen shutdown prismesh-fails unknown-apiserver
create_cluster "$workers $unprotected"
start_networks
shift
if [[ $1 == control ]]; then
    control
    shift
fi
"$installation"
recover
for part in "$@"; do "$part"; done
