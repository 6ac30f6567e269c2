# Functions for trials with ordinary pods. A script sources this file after lib.sh or guides.sh, and calls `start_add_ons` first.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
: "${TEST_BED:?run this with: simulations cluster}"

# start_add_ons "NODE...": the pod network on all nodes of the cluster, CoreDNS, and the DaemonSets of add-ons/manifests.yaml.
start_add_ons() {
    step "Start the pod network, CoreDNS, the NetworkPolicy controller and the ingress"
    each "$1" start_pod_network
    quietly kubectl apply -f "$here/add-ons/manifests.yaml"
    quietly kubectl -n kube-system scale deployment coredns --replicas 2
    within 180 add_ons_ready
}

add_ons_ready() {
    kubectl -n kube-system rollout status --timeout 5s deployment coredns && kubectl rollout status --timeout 5s daemonsets
}

# The two ways to protect the nodes in $protected and their pods. They need guides.sh.
package() {
    step "Install the package, and enable prismesh with --pods"
    each "$protected" install_package
    each "$protected" enable_with_pods
}

enable_with_pods() { within 120 on "$1" prismesh enable --pods; }

chart() {
    step "helm install, with pods=true"
    prepare_for_containers "$protected"
    quietly kubectl label nodes $protected protected=by-prismesh
    quietly on cp-1 helm install prismesh oci://registry.example.com/charts/prismesh --devel --namespace kube-system --wait --set pods=true,nodeSelector.protected=by-prismesh
}

# start_pod NODE NAME LABELS COMMANDS: a pod that runs shell commands. With host_network=true, it runs in the node's network.
start_pod() {
    quietly kubectl run "$2" --image shell:1 --labels "$3" --command \
        --overrides "{\"spec\": {\"nodeName\": \"$1\", \"serviceAccountName\": \"trial\", \"hostNetwork\": ${host_network-false}}}" -- bash -c "$4"
}

# start_client NODE [ROLE]: the pod ROLE-NODE, for `in_pod`. It has the label role=ROLE. The default role is "client".
start_client() {
    local name=${2-client}-$1
    start_pod "$1" "$name" "role=${2-client}" "exec -a pod-$name sleep infinity"
    within 120 in_pod "$name" true
}

# in_pod POD COMMAND...: runs a command in a pod of `start_client`. Unlike `kubectl exec`, this works while the node has no API.
in_pod() {
    local process
    process=$(pgrep --full --exact "pod-$1 infinity") || return
    (
        # Cilium translates the addresses of Services only for the cgroups of its machine.
        echo $BASHPID >"${TEST_BED_V2%/*}$(sed -n 's/^0:://p' "/proc/$process/cgroup")/cgroup.procs"
        exec nsenter --target "$process" --mount --net --uts "${@:2}"
    )
}

# pod_reaches_api POD [FLAG_OF_CURL...]: a new connection to the ClusterIP of the Service `kubernetes` is answered.
pod_reaches_api() {
    in_pod "$1" curl --silent --show-error --fail --max-time 10 --output /dev/null "${@:2}" \
        --cacert /var/run/secrets/kubernetes.io/serviceaccount/ca.crt https://10.96.0.1/version
}

# start_leaders NODE: $leaders_per_node pods that each hold a lease. A leader that loses its lease starts again at once.
start_leaders() {
    local number
    for number in $(seq "$leaders_per_node"); do start_leader "$1" "leader-$1-$number"; done
    within 120 all_lead "$1"
}

# start_leader NODE NAME [VARIABLE=VALUE...]: the name must begin with `leader-NODE-`.
start_leader() { start_pod "$1" "$2" role=leader "while :; do ${*:3} /opt/kubernetes/leader $2; sleep 1; done 2>>/shared/$2.log"; }

# all_lead NODE
all_lead() { [[ $(for log in leader-"$1"-*.log; do grep -E ' (acquired|lost)$' "$log" | tail -1; done | grep -c 'acquired$') == "$leaders_per_node" ]]; }

# count_events WORD NODE...: prints how often the leaders on these nodes have logged this event so far: see leader/main.go.
count_events() {
    local node
    for node in "${@:2}"; do cat leader-"$node"-*.log; done | awk -v word="$1" '$3 == word { count++ } END { print count + 0 }'
}

lost_leases() { count_events lost "$@"; }

# choose_victim TITLE: sets $victim to the node whose apiserver has most of the leaders on $workers.
choose_victim() {
    victim=$(each "$workers" apiservers_of_leaders | sort | uniq --count | sort --numeric | awk 'END { print $2 }' | grep .)
    step "$1: $victim"
}

# apiservers_of_leaders NODE: prints a control-plane node for each leader's last connection.
apiservers_of_leaders() {
    local log
    for log in leader-"$1"-*.log; do sed -nE 's/.* connected .*\b(cp-[0-9]).*/\1/p' "$log" | tail -1; done
}

# restart_leaders NODE: the Service then chooses their apiservers at random.
restart_leaders() {
    local lists
    lists=$(count_events listed "$1")
    within 10 on "$1" pkill -x leader
    within 60 has_logged listed "$1" $((lists + leaders_per_node))
}

# has_logged WORD NODE N: the event is in the logs at least N times.
has_logged() { (($(count_events "$1" "$2") >= $3)); }

# expose_leader NODE: makes sure that a leader on this node uses the apiserver of $victim.
expose_leader() {
    for _ in {1..20}; do
        if prints "$victim" apiservers_of_leaders "$1" 2>/dev/null; then return 0; fi
        restart_leaders "$1"
    done
    prints "$victim" apiservers_of_leaders "$1"
}

# control_plane_fault TITLE BEGIN END: the leaders on $workers must keep their leases, and their informers must not list again. If the
# script has a node $unprotected, a leader there must lose its lease, which shows that the fault does harm. The script defines `recover`.
control_plane_fault() {
    local node exposed contrast
    local -A lost lists
    choose_victim "$1"
    each "$workers ${unprotected-}" expose_leader
    exposed=$(each "$workers" apiservers_of_leaders | grep -c "$victim")
    for node in $workers ${unprotected-}; do lost[$node]=$(lost_leases "$node") lists[$node]=$(count_events listed "$node"); done
    eval "$2"
    # A leader gives up after at most 12 s.
    sleep 20
    if [[ ${unprotected-} ]]; then
        within 15 has_logged lost "$unprotected" $((lost[$unprotected] + 1))
        contrast="; without prismesh $(($(lost_leases "$unprotected") - lost[$unprotected])) lost"
    fi
    for node in $workers; do
        lost[$node]=$(($(lost_leases "$node") - lost[$node])) lists[$node]=$(($(count_events listed "$node") - lists[$node]))
        ((lost[$node] + lists[$node] == 0)) || echo "        $node: ${lost[$node]} leases lost, ${lists[$node]} new lists"
    done
    for node in $workers; do ((lost[$node] + lists[$node] == 0)); done
    echo "        $exposed leaders used $victim, and none has lost its lease or listed again${contrast-}"
    eval "$3"
    recover
}

power-loss() { control_plane_fault "A control-plane machine is gone for 20 s" 'links $victim all down' 'links $victim all'; }

hang() {
    control_plane_fault "An apiserver hangs for 20 s" 'on $victim pkill -STOP -x kube-apiserver' 'on $victim pkill -CONT -x kube-apiserver'
}

etcd-stopped() { control_plane_fault "etcd is stopped on one node for 20 s" 'stop_etcd $victim' 'start_etcd $victim'; }

apiserver-silent() { control_plane_fault "An apiserver's port is silent for 20 s" 'filter_port --insert' 'filter_port --delete'; }

filter_port() {
    on "$victim" "iptables -t raw $1 PREROUTING -p tcp --dport 6443 -j DROP; iptables -t raw $1 OUTPUT -p tcp --sport 6443 -j DROP"
}

two-hangs() {
    control_plane_fault "Two apiservers hang, 15 s apart" \
        'on $victim pkill -STOP -x kube-apiserver; sleep 15; on $(another_than $victim) pkill -STOP -x kube-apiserver' \
        'each "$control_planes" on pkill -CONT -x kube-apiserver'
}

another_than() { tr ' ' '\n' <<<"$control_planes" | grep -vm1 "$1"; }

restart-in-hang() {
    control_plane_fault "The agents restart 2 s into a hang" \
        'on $victim pkill -STOP -x kube-apiserver; sleep 2; each "$workers" on systemctl restart prismesh' 'on $victim pkill -CONT -x kube-apiserver'
}

network-gap() { control_plane_fault "The workers have no network for 8 s" repeat_gap_until_harmful true; }

# TCP retransmits a renewal after about 6.5 s, and next after 13 s. So a leader whose renewal begins 1.5 to 2 s into the gap keeps
# its lease even without prismesh. The protected leaders must outlast every gap.
repeat_gap_until_harmful() {
    local before
    before=$(lost_leases "$unprotected")
    for _ in {1..5}; do
        set_worker_links down
        sleep 8
        set_worker_links
        # Renewals are 2 s apart, so an odd pause changes their phase.
        sleep 31
        if has_logged lost "$unprotected" $((before + 1)); then return; fi
    done
}

set_worker_links() { for node in $workers ${unprotected-}; do links "$node" all "$@"; done; }

slow() { control_plane_fault "An apiserver under load runs for 20 ms in each 400 ms" 'starve_apiserver 0.38' end_starvation; }

stalls() { control_plane_fault "An apiserver under load stalls for 3 s, again and again" 'starve_apiserver 3' end_starvation; }

# starve_apiserver SECONDS: the apiserver runs for 20 ms after each pause of this length.
starve_apiserver() {
    # An apiserver's load is its mean over this time, which must not include the last fault.
    sleep 30
    local process
    process=$(on "$victim" pgrep -x kube-apiserver)
    on "$victim" "systemd-run --quiet --collect --unit starvation --property RuntimeMaxSec=60 \
        bash -c 'while kill -STOP $process; do sleep $1; kill -CONT $process; sleep 0.02; done'"
    load_apiserver 100
}

# load_apiserver COUNT: so many requests at a time keep the apiserver of $victim busy, until the unit `load` on the machine lb stops.
load_apiserver() {
    on lb "systemd-run --quiet --collect --unit load --property RuntimeMaxSec=60 --property StandardOutput=null \
        curl --silent --insecure --http1.1 --parallel --parallel-immediate --parallel-max $1 \
        --cert /shared/admin.crt --key /shared/admin.key 'https://$(address "$victim"):6443/metrics?[1-5000]'"
}

end_starvation() {
    on lb systemctl stop load
    on "$victim" 'systemctl stop starvation; pkill -CONT -x kube-apiserver'
}

# new_service_answers NODE SECONDS: creates a Service and an Ingress. Within this time, the node's client pod must resolve the Service,
# and the node's ingress must answer for it. Prints how long that took. Needs `start_client NODE`.
#
# CoreDNS and traefik reach the API by its ClusterIP. The annotation makes traefik use the new ClusterIP, so the node's kube-proxy must
# reach the API too.
new_service_answers() {
    local name=new-$1-$SRANDOM began elapsed stage=resolve
    quietly kubectl create -f - <<-EOF || return
		apiVersion: v1
		kind: Service
		metadata: {name: $name, annotations: {traefik.ingress.kubernetes.io/service.nativelb: "true"}}
		spec: {selector: {app: web}, ports: [{port: 8000}]}
		---
		apiVersion: networking.k8s.io/v1
		kind: Ingress
		metadata: {name: $name}
		spec:
		  rules: [{host: $name, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: $name, port: {number: 8000}}}}]}}]
	EOF
    began=${EPOCHREALTIME/./}
    while elapsed=$(((${EPOCHREALTIME/./} - began) / 1000)) && ((elapsed <= $2 * 1000)); do
        case $stage in
            resolve) in_pod "client-$1" timeout 1 getent ahostsv4 "$name.default.svc.cluster.local." >/dev/null && stage=answer && continue ;;
            answer) on "$1" curl --silent --fail --max-time 0.5 --output /dev/null --header "Host:$name" "http://$1/" && stage=report && continue ;;
            report) echo "        $1: a new Service answers after $elapsed ms" && return ;;
        esac
        sleep 0.1
    done
    echo "        $1: a new Service does not $stage within $2 s"
    return 1
}
