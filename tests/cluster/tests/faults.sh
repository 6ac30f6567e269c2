# No fault may be worse through prismesh than through the load balancer. The arguments select faults; the default is all.
source "$(dirname "$0")/../lib.sh"

# fault TITLE BEGIN END [OPTION...]: chance alone can hit one half harder, such as a heartbeat during an election of etcd. So an
# attempt that fails is followed by two more, and both must pass.
fault() {
    prepare_attempt
    attempt "$@" && return
    for _ in 1 2; do
        prepare_attempt
        attempt "$@"
    done
}

# $victim is the control-plane node that most connections of worker-2 use when the fault begins.
prepare_attempt() {
    each "worker-2 worker-4" wait_for_apiservers
    each "$(echo worker-{1..4})" restart_kubelet
    victim=cp-$(on worker-2 prismesh status --json | jq -r '
        .upstreams | map(select(.sources != ["load_balancer"])) | max_by(.connections).endpoint[9:10]')
}

attempt() {
    local spared=cp-$((${victim#cp-} % 3 + 1))
    step "$1"
    "$SIMULATIONS" observe --workers 4 --apiserver "$(address $spared):6443" "${@:2}"
}

# A kubelet remembers the backoff of earlier faults for two minutes.
restart_kubelet() {
    on "$1" systemctl restart kubelet
    within 60 on "$1" 'journalctl _PID=$(pgrep -x kubelet) | grep "Successfully registered node"'
}

signal() { on "$1" pkill -"$2" -x "$3"; }

# Waits for the end of the graceful shutdown for 5 s only: with open watches it takes a minute.
restart_apiserver() {
    on "$1" systemctl stop kubelet
    on "$1" 'pid=$(pgrep -x kube-apiserver); kill $pid; timeout 5 tail --pid $pid -f /dev/null || kill -KILL $pid || ! kill -0 $pid'
    on "$1" systemctl start kubelet
    within 120 curl --silent --fail --insecure "https://$(address "$1"):6443/readyz"
}

load-balancer-killed() { fault "The load balancer is killed for 60 s" kill_load_balancer 'sleep 60; on lb systemctl start haproxy'; }

load-balancer-silent() { fault "The load balancer is silent for 30 s" 'links lb all down' 'sleep 30; links lb all'; }

apiserver-killed() {
    fault "An apiserver is killed for 15 s" 'on $victim systemctl stop kubelet; signal $victim KILL kube-apiserver' \
        'sleep 15; on $victim systemctl start kubelet'
}

apiserver-hung() {
    fault "An apiserver hangs for 30 s" 'signal $victim STOP kube-apiserver' 'sleep 30; signal $victim CONT kube-apiserver'
}

apiserver-silent() {
    rule="PREROUTING -t raw -p tcp --dport 6443 -j DROP"
    answers="OUTPUT -t raw -p tcp --sport 6443 -j DROP"
    fault "An apiserver's port is silent for 30 s" 'on $victim "iptables -I $rule; iptables -I $answers"' \
        'sleep 30; on $victim "iptables -D $rule; iptables -D $answers"'
}

machine-gone() { fault "A control-plane machine is gone for 30 s" 'links $victim all down' 'sleep 30; links $victim all'; }

rolling-restart() { fault "The apiservers restart in turn" true 'for node in $control_planes; do restart_apiserver $node; done'; }

etcd-frozen() {
    resets() { on worker-2 curl -s localhost:7446/metrics | awk '/^prismesh_upstream_resets_total/ { sum += $2 } END { print sum }'; }
    local before
    before=$(resets)
    fault "etcd is frozen for 25 s" 'each "$control_planes" signal STOP etcd' 'sleep 25; each "$control_planes" signal CONT etcd'
    [[ $before && $(resets) == "$before" ]]
}

agents-restarted() {
    fault "All agents restart, as in an upgrade" true 'each "$control_planes worker-2 worker-4" on systemctl restart prismesh; sleep 5'
}

# After a total outage a kubelet waits for a random time of up to a minute before it lists its pods again, whatever its path is.
all-down() {
    fault "All control planes are down for 30 s" 'each "$control_planes" stop_control_plane' \
        'sleep 30; each "$control_planes" on systemctl start containerd kubelet' --pod-tolerance 60
}

(($#)) || set -- load-balancer-{killed,silent} apiserver-{killed,hung,silent} machine-gone rolling-restart etcd-frozen agents-restarted all-down
create_halves 4
for name in "$@"; do "$name"; done
