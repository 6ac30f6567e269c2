# One `helm install` protects kubelet, kube-proxy and pods of all nodes. The arguments select parts; the default is all. Needs helm.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers="worker-1 worker-2 worker-3"
protected="$control_planes $workers"
leaders_per_node=3

# is_protected NODE [pods]: the clients of the load balancer use the agent, and if given, pods are covered.
is_protected() {
    wait_for_apiservers "$1"
    within 60 redirect_is_active "$1"
    [[ -z ${2-} ]] || within 60 covers_all_pods "$1"
    within 90 is_redirected "$1" kube-proxy
    [[ $1 == cp-* ]] || within 90 is_redirected "$1" kubelet
}

log_of_pod() { on "$1" 'cat /var/log/pods/kube-system_prismesh-*/*/*.log'; }

has_started_quietly() { lacks 'WARN|ERROR' log_of_pod "$1"; }

# Installs the chart while one node refuses new connections to the API, until its pod has failed to read it.
install_with_failed_first_read() {
    local rule='OUTPUT -p tcp --syn --dport 6443 -j REJECT --reject-with tcp-reset' installation
    on worker-3 "iptables --insert $rule"
    follow cp-1 containers#install-with-helm &
    installation=$!
    within 120 prints 'cannot follow the API' log_of_pod worker-3
    on worker-3 "iptables --delete $rule"
    wait $installation
}

agent_of() { on "$1" pgrep --full "'^/prismesh run'"; }

keys_of() { keyring_of "$1" "/proc/$(agent_of "$1")/root" | on "$1" 'cat >/run/keys; prismesh key list /run/keys' | cut -d' ' -f1; }

all_have_keys() { for node in $protected; do [[ $1 && $(keys_of "$node") == "$1" ]] || return; done; }

may() { kubectl -n kube-system auth can-i --as "system:serviceaccount:kube-system:prismesh-$1" "${@:2}"; }

privileges() {
    step "The agent has no capability and not the pod's token, and a worker cannot get the signing keyring"
    local agent
    for node in cp-1 worker-1; do
        agent=/proc/$(agent_of $node)
        prints '^CapBnd:\s0+$' on $node cat "$agent/status"
        prints '^CapBnd:\s0+3000$' on $node cat "/proc/$(root_service_of $node)/status"
        lacks serviceaccount on $node cat "$agent/mounts"
    done
    agent=/proc/$(agent_of worker-1)
    prints prismesh-verify-only-1 on worker-1 cat "$agent/root/var/lib/prismesh-root/agent.yaml"
    lacks 'prismesh-signing-1|token' on worker-1 cat "$agent/root/var/lib/prismesh-root/agent.yaml"
    quietly may worker get secret/prismesh-chart
    quietly may worker get endpoints/kubernetes --namespace default
    fails_with '^no\b' may worker update secret/prismesh-chart
    fails_with '^no\b' may worker get secret/prismesh-chart-sealing-key
    prints '"system:serviceaccount:kube-system:prismesh-chart-probe"' kubectl --kubeconfig /dev/null --server https://10.88.0.11:6443 \
        --certificate-authority ca.crt --token "$(on worker-1 cat "$agent/root/var/lib/prismesh-root/probe-token")" auth whoami -o json
    fails_with '^no\b' may chart-probe get secret/prismesh-chart
    for verb in create list; do fails_with '^no\b' may control-plane $verb secrets; done
}

# On a control-plane node, since kubeadm 1.33. Before, that kubelet used the load balancer too.
kubelet_uses_local_apiserver() { on cp-1 grep -q 10.88.0.11:6443 /etc/kubernetes/kubelet.conf; }

diagnosis() {
    step "doctor finds nothing wrong, in the pods and on their nodes"
    for role in control-plane worker; do
        within 60 prints 'Errors: 0. Warnings: 0.' kubectl -n kube-system exec daemonset/prismesh-$role -- /prismesh doctor
    done
    for node in cp-1 worker-1; do
        within 60 prints 'Errors: 0. Warnings: 0.' on $node prismesh doctor
        for check in verdict kube-proxy; do within 30 prints ^success finding $node $check; done
    done
    within 30 prints '^success.*which has a redirect' finding worker-1 kubelet
    if kubelet_uses_local_apiserver; then
        prints '^skipped.*without the agent' finding cp-1 kubelet
    else
        prints '^success.*which has a redirect' finding cp-1 kubelet
    fi
}

drill() {
    step "A drill passes"
    prints '^passed: ' output_of cp-1 containers#run-a-drill
}

# The marker in the state directory shows that the new pod has the directory of the old pod.
rollout() {
    local keys marker=var/lib/prismesh/60745/marker
    step "A rollout turns the steering of pods on, and keeps the keys and the cache"
    keys=$(keys_of cp-1)
    on worker-1 touch "/proc/$(agent_of worker-1)/root/$marker"
    follow cp-1 containers#protect-pods-too
    each "$protected" is_protected pods
    each "$protected" has_started_quietly
    all_have_keys "$keys"
    on worker-1 ls "/proc/$(agent_of worker-1)/root/"{$marker,${marker%/*}/learnt.json} >/dev/null
}

restart_pods() {
    quietly kubectl -n kube-system rollout restart daemonset "prismesh-$1"
    quietly kubectl -n kube-system rollout status --timeout 4m daemonset "prismesh-$1"
}

# A kubelet needs its own server to replace a pod: the load balancer on a worker, and usually the node's apiserver on a control-plane node.
rollout-in-outage() {
    step "While the load balancer is dead, all pods stay Ready, and the control-plane pods are replaced if their kubelets do not need it"
    kill_load_balancer
    if kubelet_uses_local_apiserver; then restart_pods control-plane; else sleep 30; fi
    prints '^3$' kubectl -n kube-system get daemonset prismesh-worker -o 'jsonpath={.status.numberReady}'
    on lb systemctl start haproxy
    step "While the other machines cannot reach one apiserver, the workers' pods are replaced"
    local rule="INPUT ! -i lo -p tcp --dport 6443 -j REJECT --reject-with tcp-reset"
    on cp-3 iptables --insert "$rule"
    restart_pods worker
    on cp-3 iptables --delete "$rule"
    each "$protected" is_protected
}

load-balancer-killed() {
    local began=$SECONDS
    step "The load balancer is killed for 70 s. Meanwhile an agent and two root services crash, and a table is removed"
    kill_load_balancer
    for node in $workers; do new_service_answers "$node" 5; done
    crash
    sleep $((began + 70 > SECONDS ? began + 70 - SECONDS : 0))
    for node in $workers; do new_service_answers "$node" 5; done
    cannot_connect in_pod client-worker-1 curl --silent --insecure --max-time 2 https://10.88.0.10:6443/version
    on lb systemctl start haproxy
}

crash() {
    keeps_connections worker-3 interrupt_root_service worker-3
    on worker-1 kill -KILL "$(agent_of worker-1)"
    on worker-2 "kill -KILL $(root_service_of worker-2); nft delete table ip prismesh"
    on worker-3 nft delete table ip prismesh
    for node in worker-2 worker-3; do within 30 has_table $node; done
    each "$workers" is_protected pods
}

agent-frozen() {
    step "An agent survives a pause of 3 s. Frozen for longer, it is killed in time for a leader"
    local agent
    agent=$(agent_of worker-1)
    on worker-1 "kill -STOP $agent; sleep 3; kill -CONT $agent; sleep 5; kill -STOP $agent"
    on worker-1 "timeout 8 sh -c 'while grep -qs \"^State:.T\" /proc/$agent/status; do sleep 0.1; done'"
    is_protected worker-1
}

recover() {
    within 180 all_ready
    within 180 add_ons_ready
    each "$protected" is_protected pods
    for node in $workers; do within 120 all_lead "$node"; done
}

# changes_control_plane COMMAND...: the command restarts kubelets of the control plane, or rewrites their files.
changes_control_plane() {
    local before
    before=$(ready_since $workers)
    "$@"
    [[ $(ready_since $workers) == "$before" ]]
    state=$(state_of_kubernetes)
    since=$(ready_since $protected)
}

# Needs the part `rollout`, which protects pods.
control-plane-faults() {
    each "$workers" start_leaders
    hang
    changes_control_plane etcd-stopped
    quietly kubectl delete pods --selector role=leader --grace-period 1
}

upgrade() {
    step "kubeadm upgrade leaves nothing to repair"
    changes_control_plane upgrade_kubernetes "cp-2 cp-3 worker-1"
    each "$protected" is_protected pods
}

rotation() {
    step "One command rotates the keys"
    local old
    old=$(keys_of cp-1)
    follow cp-1 containers#rotate-the-keys
    lacks "$old" keys_of cp-1
    within 30 all_have_keys "$(keys_of cp-1)"
    each "$protected" is_protected

    step "A pause begins without the API, and ends through it"
    prints 'paused for 2 h' output_of cp-1 incidents#without-the-api
    prints 'Resets are resumed' output_of cp-1 incidents#with-the-chart
}

uninstall() {
    step "helm uninstall leaves no rule and no key"
    follow cp-1 containers#uninstall-with-helm
    for node in $protected; do
        within 60 has_no_process "$node"
        has_no_table "$node"
    done
    for node in $workers; do
        within 40 has_renewed_lease "$node" "$EPOCHSECONDS"
        pod_reaches_api "client-$node"
    done
    lacks prismesh kubectl get secrets,configmaps,serviceaccounts,roles,rolebindings,daemonsets --all-namespaces
}

(($#)) || set -- diagnosis drill privileges rollout rollout-in-outage load-balancer-killed agent-frozen control-plane-faults upgrade rotation uninstall
create_cluster "$workers"
start_add_ons "$protected"
each "$workers" start_client
prepare_for_containers "$protected"
state=$(state_of_kubernetes)
since=$(ready_since $protected)

step "helm install"
install_with_failed_first_read
each "$protected" is_protected
each "$protected" gets_verdict protected
each "$protected" has_started_quietly
prints 'is redirected' output_of cp-1 containers#check-the-pods
for part in "$@"; do
    "$part"
    [[ $(ready_since $protected) == "$since" ]]
    diff <(echo "$state") <(state_of_kubernetes)
done
