# soak [MINUTES [SEED]]: during random faults, the memory, descriptors and rules of the agent and the root service do not grow.
#
# The default is 60 minutes, and a new seed. Other scripts judge what each fault costs clients.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"
source "$here/tests/redirect/control-plane.sh"

minutes=${1-60} seed=${2-$EPOCHSECONDS}
# The rules remember each client for 5 minutes, so they grow at first, and that has to end within the first third.
((minutes >= 15)) || { echo "A soak takes at least 15 minutes." >&2 && exit 2; }
workers=worker-1
protected="$control_planes $workers"
leaders_per_node=4

# Each fault lasts long enough for pods to be steered and reset. $victim is a control-plane node.
fault-load-balancer-killed() { for_a_while kill_load_balancer "on lb systemctl start haproxy"; }
fault-load-balancer-silent() { for_a_while "links lb all down" "links lb all"; }
fault-power-loss() { for_a_while "links $victim all down" "links $victim all"; }
fault-packet-loss() { for_a_while "links $victim worker-1 loss=0.3" "links $victim worker-1"; }
fault-worker-isolated() { for_a_while "links worker-1 all down" "links worker-1 all"; }
fault-hang() { for_a_while "on $victim pkill -STOP -x kube-apiserver" "on $victim pkill -CONT -x kube-apiserver"; }
fault-etcd-frozen() { for_a_while "on $victim pkill -STOP -x etcd" "on $victim pkill -CONT -x etcd"; }
fault-apiserver-killed() { kill_apiserver "$victim" 15; }
fault-rolling-restart() { restart_apiservers; }
fault-conntrack-flushed() { quietly on worker-1 conntrack --flush; }
fault-rules-deleted() { each "$protected" on nft delete table ip prismesh; }
fault-pods-replaced() {
    quietly kubectl delete pods --selector role=leader --grace-period 1
    start_leaders worker-1
}

for_a_while() {
    eval "$1"
    sleep 15
    eval "$2"
}

recover() {
    for node in $control_planes; do within 180 apiserver_is_ready "$node"; done
    within 180 all_ready
    each "$protected" wait_for_apiservers
    for node in $protected; do within 30 has_table "$node"; done
    each "$protected" gets_verdict protected
    within 120 all_lead worker-1
    within 60 is_not_steering
}

is_not_steering() { on worker-1 prismesh status --json | jq -e '.pods.steered == 0'; }

# print_resets NODE SINCE: what prismesh has reset, so that each reset can be matched with its fault.
print_resets() {
    on "$1" journalctl --quiet --output cat --unit prismesh --unit prismesh-root --since "@$2" |
        sed -nE "s/.*: ((connections reset|connection rebalanced|reset connections).*)/        $1: \1/p"
}

# A restart would hide a leak.
processes_of() { on "$1" systemctl show --value --property MainPID prismesh prismesh-root | grep .; }

# probe_connections NODE: the agent's connections to apiservers that serve no client, but at most one for each apiserver. They carry its pings.
probe_connections() {
    on "$1" 'ss -Htnp state established | grep "pid=$(systemctl show --value --property MainPID prismesh),"' |
        awk -v most="$(wc -w <<<"$control_planes")" '$4 ~ /:6443$/ { count++ } $3 ~ /:7445$/ { count-- }
            END { print (count < 0 ? 0 : count > most ? most : count + 0) }'
}

# sample NODE: prints lines such as `worker-1/prismesh/descriptors 31`. The agent's descriptors exclude the connections of probes.
sample() {
    figures_of "$1" | awk -v probes="$(probe_connections "$1")" '$1 ~ "/prismesh/descriptors" { $2 -= probes } { print }'
}

figures_of() {
    on "$1" 'for unit in prismesh prismesh-root; do
            cd /proc/$(systemctl show --value --property MainPID $unit)
            echo $HOSTNAME/$unit/kilobytes $(awk "/^(RssAnon|VmSwap)/ { sum += \$2 } END { print sum }" status)
            echo $HOSTNAME/$unit/descriptors $(ls fd | wc -l)
        done
        rules=$(nft list table ip prismesh)
        echo $HOSTNAME/rules/lines $(wc -l <<<"$rules")
        echo $HOSTNAME/rules/in-pods $(ip -all netns exec nft list ruleset | grep -vc "^$\|^netns" || true)'
}

# A figure has grown if all samples of the last third exceed all samples of the first third. Memory may settle by a tenth.
judge() {
    awk '{ values[$1, ++count[$1]] = $2 }
        END {
            for (name in count) {
                third = int(count[name] / 3); first = 0; last = values[name, count[name]]
                for (n = 1; n <= third; n++) {
                    if (values[name, n] > first) first = values[name, n]
                    if (values[name, count[name] + 1 - n] < last) last = values[name, count[name] + 1 - n]
                }
                has_grown = last > first * (name ~ /kilobytes/ ? 1.1 : 1)
                printf "%-38s first at most %5d, last at least %5d%s\n", name, first, last, has_grown ? "  GROWN" : ""
                failures += has_grown
            }
            exit failures > 0 || third < 2
        }' samples | sort
}

create_cluster "$workers"
each "$protected" start_pod_network
quietly kubectl apply -f "$here/add-ons/manifests.yaml" --selector '!ingress'
quietly kubectl delete daemonsets --all
enable_nodes "$workers" ../../README#turn-it-on
start_leaders worker-1
recover
before=$(for node in $protected; do processes_of "$node"; done)

step "Faults for $minutes minutes, with the seed $seed"
mapfile -t faults < <(compgen -A function fault-)
end=$((SECONDS + minutes * 60))
while ((SECONDS < end)); do
    # Not $RANDOM, of which other functions take numbers.
    seed=$(((seed * 1103515245 + 12345) % 2 ** 31))
    fault=${faults[(seed >> 8) % ${#faults[@]}]} victim=cp-$(((seed >> 20) % 3 + 1))
    step "${fault#fault-}, $victim"
    began=$EPOCHSECONDS
    "$fault"
    recover
    for node in $protected; do print_resets "$node" "$began"; done
    for node in $protected; do sample "$node"; done >>samples
done
cp samples "$repository/target/cluster/soak-samples"
judge
[[ $(for node in $protected; do processes_of "$node"; done) == "$before" ]]
