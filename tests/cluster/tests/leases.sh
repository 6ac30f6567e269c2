# Leaders keep their leases when the apiserver of their connections fails. The arguments select faults; the default is each one
# five times, and a drain.
#
# Each leader is a kube-scheduler with a lease of its own. It renews the lease and watches the cluster over one HTTP/2 connection,
# with client-go's default times, and exits when it loses the lease.
source "$(dirname "$0")/../lib.sh"

round=0

# start_leaders MACHINE N
start_leaders() {
    on "$1" "for n in \$(seq $2); do
        systemd-run --quiet --slice leaders --unit leader-$round-\$n kube-scheduler --kubeconfig /shared/leader.conf --secure-port 0 \
            --leader-elect-resource-name $1-$round-\$n
    done"
    within 120 prints "^$2\$" on "$1" "journalctl --unit 'leader-$round-*' | grep -ci 'successfully acquired lease'"
}

# Starts nine leaders on worker-2, and one on each control-plane node. $victim is the node whose apiserver most of them use.
begin_round() {
    round=$((round + 1))
    each "$control_planes worker-2" wait_for_apiservers
    each "$control_planes" start_leaders 1
    start_leaders worker-2 9
    read -r victim connections < <(on worker-2 prismesh status --json | jq -r '
        .upstreams | max_by(.connections) | "cp-\(.endpoint[9:10]) \(.connections)"')
    step "$1: $victim, with $connections connections of worker-2"
    # The fault must not be in step with the renewals, which are two seconds apart.
    sleep "2.$((RANDOM % 10))" "$((RANDOM % 2))"
    began=$EPOCHREALTIME
}

# A node becomes NotReady only after 50 s, so this checks that worker-2's kubelet renews its lease during the fault.
outlast_fault() {
    sleep 20
    local renewed
    renewed=$(on worker-2 'kubectl --kubeconfig /shared/leader.conf -n kube-node-lease get lease worker-2 -o jsonpath={.spec.renewTime}')
    (($(date +%s -d "$renewed") > ${began%.*} + 1))
}

# end_round MACHINE...: no leader on these machines has lost its lease.
end_round() {
    local machine failed unit lost=0
    for machine in "$@"; do
        on "$machine" "journalctl --quiet --unit prismesh --since @$began --output short-unix" |
            awk -v began="$began" -v machine="$machine" '/reset/ && !seen++ { printf "        %s: first reset after %.1f s\n", machine, $1 - began }'
        failed=$(on "$machine" "systemctl --plain --no-legend --state failed list-units 'leader-$round-*' | cut -d' ' -f1")
        for unit in $failed; do
            lost=$((lost + 1))
            on "$machine" "journalctl --quiet --unit prismesh --unit $unit --since @$began --output short-precise"
        done
    done
    echo "        leases lost: $lost"
    all_lost=$((${all_lost-0} + lost))
    each "$control_planes worker-2" on systemctl stop leaders.slice
}

power-loss() {
    begin_round "A control-plane machine is gone for 20 s"
    links "$victim" all down
    outlast_fault
    links "$victim" all
    end_round worker-2 ${control_planes/$victim/}
}

hang() {
    begin_round "An apiserver hangs for 20 s"
    on "$victim" pkill -STOP -x kube-apiserver
    outlast_fault
    on "$victim" pkill -CONT -x kube-apiserver
    end_round worker-2 $control_planes
}

etcd-stopped() {
    begin_round "etcd is stopped on one node for 20 s"
    stop_etcd "$victim"
    outlast_fault
    end_round worker-2 $control_planes
    start_etcd "$victim"
}

drain() {
    begin_round "An apiserver is drained, and then killed and started again"
    on "$victim" prismesh drain
    local drained=$EPOCHREALTIME machine
    on "$victim" pkill -KILL -x kube-apiserver
    sleep 5
    within 120 curl --silent --fail --insecure "https://$(address "$victim"):6443/readyz"
    on "$victim" prismesh undrain
    # A scheduler logs each failed request as an error or a warning.
    for machine in worker-2 $control_planes; do
        on "$machine" "! journalctl --quiet --unit 'leader-$round-*' --since @$drained --output cat | grep '^[EW][0-9]'"
    done
    end_round worker-2 $control_planes
}

ready_since() {
    kubectl get node worker-2 -o 'jsonpath={.status.conditions[?(@.type == "Ready")].lastTransitionTime}'
}

(($#)) || set -- {power-loss,hang,etcd-stopped}{,,,,} drain
create_halves 2
cp admin.conf leader.conf
quietly kubectl --kubeconfig leader.conf config set-cluster kubernetes --server https://127.0.0.1:7445 --tls-server-name kubernetes
before=$(ready_since)
for name in "$@"; do "$name"; done
within 120 all_ready
[[ $all_lost == 0 && $(ready_since) == "$before" ]]
