# The parts of redirect.sh in which the control plane fails or restarts. pods.sh has more, which other scripts run too.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

# does_no_harm COMMAND...: the workers stay Ready, and their leaders keep their leases. Clients without prismesh usually outlast
# these faults too, so there is no contrast.
does_no_harm() {
    local since lost
    since=$(ready_since $workers)
    lost=$(lost_leases $workers)
    "$@"
    # A leader gives up after at most 12 s.
    sleep 12
    recover
    [[ $(lost_leases $workers) == "$lost" ]]
    [[ $(ready_since $workers) == "$since" ]]
}

apiserver_is_ready() { curl --silent --fail --insecure --max-time 5 "https://$(address "$1"):6443/readyz"; }

# The controller-manager bypasses the agent. If it kept its lease through two restarts of its apiserver, its informers would back off
# for so long that it would mark all nodes as not Ready.
stop_kubelet_and_controllers() { on "$1" 'systemctl stop kubelet && { pkill -x kube-controller || true; }'; }

# kill_apiserver NODE SECONDS
kill_apiserver() {
    stop_kubelet_and_controllers "$1"
    on "$1" "pkill -KILL -x kube-apiserver; sleep $2; systemctl start kubelet"
    within 120 apiserver_is_ready "$1"
}

apiserver-killed() {
    choose_victim "An apiserver is killed for 15 s"
    does_no_harm kill_apiserver "$victim" 15
}

restart_apiservers() {
    local node
    for node in $control_planes; do
        stop_kubelet_and_controllers "$node"
        # Waits for the end of the graceful shutdown for 5 s only: with open watches it takes a minute.
        on "$node" 'pid=$(pgrep -x kube-apiserver); kill $pid; timeout 5 tail --pid $pid -f /dev/null || kill -KILL $pid || ! kill -0 $pid'
        on "$node" systemctl start kubelet
        within 120 apiserver_is_ready "$node"
    done
}

rolling-restart() {
    step "The apiservers restart in turn"
    does_no_harm restart_apiservers
}

agents-restarted() {
    step "All agents restart, as in an upgrade"
    does_no_harm each "$protected" on systemctl restart prismesh
}

# After a fault of the whole control plane, all leaders have lost their leases, and controllers and kubelets back off.
works_again() {
    local node
    for node in $control_planes; do within 180 apiserver_is_ready "$node"; done
    for node in $workers; do within 60 has_renewed_lease "$node" "$EPOCHSECONDS"; done
    recover
    for node in $workers; do within 180 new_service_answers "$node" 5; done
}

resets_of() {
    on "$1" curl --silent --fail http://127.0.0.1:7446/metrics |
        awk '/^prismesh_(upstream|pod)_resets_total/ && !/"rebalanced"/ { sum += $NF } END { print sum }' | grep .
}

etcd-frozen() {
    step "etcd is frozen on all nodes for 25 s. No apiserver is better than another, so the agent resets no connection"
    local before
    before=$(resets_of worker-1)
    each "$control_planes" on pkill -STOP -x etcd
    sleep 25
    exits_with '22|28' apiserver_is_ready cp-1
    each "$control_planes" on pkill -CONT -x etcd
    wait_for_apiservers worker-1
    prints "^$before\$" resets_of worker-1
    works_again
}

all-down() {
    step "All control planes are down for 30 s"
    each "$control_planes" stop_control_plane
    sleep 30
    cannot_connect apiserver_is_ready cp-1
    each "$control_planes" on systemctl start containerd kubelet
    works_again
}
