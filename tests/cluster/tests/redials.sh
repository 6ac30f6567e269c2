# redials [package|chart] [PART...]: what the failover of real clients with many watches costs. The default is the package with all parts.
#
# All programs of a machine share one cgroup v2 here, so the agent cannot tell them apart. TIMES repeats the faults of `own-clients`.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers=worker-1
protected="$control_planes $workers"
config_maps=90

recover() {
    within 180 all_ready
    each "$protected" wait_for_apiservers
    # Clients leave only for an apiserver that has been ready and faultless for 30 s.
    sleep 30
}

# total PATTERN: adds up the matching metrics on its input.
total() { awk -v pattern="$1" '$0 ~ pattern { sum += $NF } END { print sum + 0 }'; }

of_agent() { on "$1" curl --silent --fail http://127.0.0.1:7446/metrics | total "$2"; }

# of_config_maps NODE METRIC VERB: the apiserver's figure for requests that name one ConfigMap, as kubelet's do.
of_config_maps() {
    kubectl --server "https://$(address "$1"):6443" --request-timeout 5s get --raw /metrics |
        total "^$2.*resource=\"configmaps\",scope=\"resource\".*verb=\"$3\""
}

# find_kubelet NODE...: sets $serving to the node whose apiserver has kubelet's watches.
find_kubelet() {
    for serving in "$@"; do
        (($(of_config_maps "$serving" apiserver_longrunning_requests WATCH) < config_maps)) || return 0
    done
    return 1
}

lists_on() {
    local node
    for node in "$@"; do of_config_maps "$node" apiserver_request_total LIST; done | total .
}

mount_config_maps() {
    jq --null-input --argjson count $config_maps '[range($count) | "map-\(.)"] as $names | {apiVersion: "v1", kind: "List", items: [
        ($names[] | {apiVersion: "v1", kind: "ConfigMap", metadata: {name: .}}),
        {apiVersion: "v1", kind: "Pod", metadata: {name: "mounts"}, spec: {nodeName: "worker-1", hostNetwork: true,
            volumes: [$names[] | {name: ., configMap: {name: .}}],
            containers: [{name: "main", image: "shell:1", command: ["sleep", "infinity"], volumeMounts: [$names[] | {name: ., mountPath: "/tmp/\(.)"}]}]}}]}' |
        quietly kubectl apply --filename -
    quietly kubectl wait --for condition=Ready --timeout 3m pod mounts
}

kubelet-fails-over() {
    local signal victim others lists reached spared connected='^prismesh_upstream_dials_total.*"connected"'
    # HAProxy would keep idle watches open after the redirect has reset their connection.
    within 90 is_redirected worker-1 kubelet
    mount_config_maps
    # After a handshake of a few milliseconds, kubelet's other watches would find a connection, and not dial.
    links worker-1 all delay=20
    for signal in STOP KILL; do
        within 30 find_kubelet $control_planes
        victim=$serving others=${control_planes/$serving/}
        step "kubelet watches $config_maps ConfigMaps, and the apiserver of $victim gets SIG$signal"
        lists=$(lists_on $others) reached=$(of_agent worker-1 "$connected") spared=$(of_agent worker-1 ^prismesh_handshakes_spared)
        on "$victim" pkill -$signal -x kube-apiserver
        within 20 find_kubelet $others
        sleep 10
        lists=$(($(lists_on $others) - lists)) reached=$(($(of_agent worker-1 "$connected") - reached))
        spared=$(($(of_agent worker-1 ^prismesh_handshakes_spared) - spared))
        echo "        of the node's $((reached + spared)) dials, $reached have reached an apiserver, and kubelet has listed $lists times"
        ((reached > 0 && 10 * reached <= reached + spared && lists == 0))
        [[ $signal == KILL ]] || on "$victim" pkill -CONT -x kube-apiserver
        recover
    done
    links worker-1 all
}

holders() { kubectl -n kube-system get lease kube-controller-manager kube-scheduler -o 'jsonpath={range .items[*]}{.spec.holderIdentity}{"\n"}{end}'; }

own-clients() {
    local program fault before victim
    step "The controller manager and the scheduler use the agent"
    quietly each "$control_planes" on prismesh enable --control-plane
    sleep 20
    recover
    for program in $(seq "${TIMES-1}" | sed 's/.*/1 2/'); do
        for fault in hang stop; do
            before=$(holders)
            victim=$(sed -n "${program}s/_.*//p" <<<"$before")
            step "The apiserver of the leader $victim: $fault"
            if [[ $fault == hang ]]; then
                on "$victim" 'pkill -STOP -x kube-apiserver; sleep 20; pkill -CONT -x kube-apiserver'
            else
                # As in a reboot, except that the leaders on that node go on.
                on "$victim" 'systemctl stop kubelet; pkill -x kube-apiserver; pkill -x etcd; sleep 20; pkill -KILL -x kube-apiserver; systemctl start kubelet'
            fi
            recover
            [[ $(holders) == "$before" ]]
        done
    done
}

installer=${1-package}
(($# > 1)) || set -- "$installer" kubelet-fails-over own-clients
create_cluster "$workers"
each "$protected" start_pod_network
"$installer"
recover
for part in "${@:2}"; do "$part"; done
