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

# start_pod NODE NAME LABELS COMMANDS: an ordinary pod that runs shell commands.
start_pod() {
    quietly kubectl run "$2" --image shell:1 --labels "$3" --command \
        --overrides "{\"spec\": {\"nodeName\": \"$1\", \"serviceAccountName\": \"trial\"}}" -- bash -c "$4"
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
    process=$(pgrep --full --exact "pod-$1 infinity") && nsenter --target "$process" --mount --net --uts "${@:2}"
}

# pod_reaches_api POD: a new connection to the ClusterIP of the Service `kubernetes` is answered.
pod_reaches_api() {
    in_pod "$1" curl --silent --show-error --fail --max-time 10 --output /dev/null \
        --cacert /var/run/secrets/kubernetes.io/serviceaccount/ca.crt https://10.96.0.1/version
}

# start_leaders NODE N: N pods that each hold a lease. A leader that loses its lease starts again at once.
start_leaders() {
    local number
    for number in $(seq "$2"); do
        start_pod "$1" "leader-$1-$number" role=leader 'while :; do /opt/kubernetes/leader; sleep 1; done 2>>/shared/$HOSTNAME.log'
    done
    within 120 all_lead "$1" "$2"
}

# all_lead NODE N
all_lead() { [[ $(for log in leader-"$1"-*.log; do grep -E ' (acquired|lost)$' "$log" | tail -1; done | grep -c 'acquired$') == "$2" ]]; }

# lost_leases NODE...: prints how often the leaders on these nodes have lost a lease so far.
lost_leases() {
    local node
    for node in "$@"; do cat leader-"$node"-*.log; done | awk '/ lost$/ { lost++ } END { print lost + 0 }'
}

# choose_victim TITLE: sets $victim to the node whose apiserver has most of the leaders on worker-1.
choose_victim() {
    victim=$(apiservers_of_leaders worker-1 | sort | uniq --count | sort --numeric | awk 'END { print $2 }' | grep .)
    step "$1: $victim"
}

# apiservers_of_leaders NODE: prints a control-plane node for each leader's connection. A steered connection leaves its pod with
# the address of its apiserver.
apiservers_of_leaders() {
    local pods
    pods=$(kubectl get pods --selector role=leader --field-selector "spec.nodeName=$1" -o 'jsonpath={.items[*].status.podIP}')
    on "$1" conntrack --dump 2>/dev/null | sed -nE "s/.*ESTABLISHED src=(${pods// /|}) .* src=10.88.0.1(.) .*/cp-\2/p"
}

# expose_leader NODE: makes sure that a leader on this node uses the apiserver of $victim.
expose_leader() {
    for _ in {1..15}; do
        if prints "$victim" apiservers_of_leaders "$1" 2>/dev/null; then return 0; fi
        # The leaders start again, and kube-proxy chooses their apiservers at random.
        within 10 on "$1" pkill -x leader
        sleep 5
    done
    prints "$victim" apiservers_of_leaders "$1"
}

# has_lost_more NODE N
has_lost_more() { (($(lost_leases "$1") > $2)); }

# control_plane_fault TITLE BEGIN END: the leaders on $workers must keep their leases. If the script has a node $unprotected, a
# leader there must lose its lease, which shows that the fault does harm. The script defines `recover`.
control_plane_fault() {
    local before contrast
    choose_victim "$1"
    if [[ ${unprotected-} ]]; then
        expose_leader "$unprotected"
        contrast=$(lost_leases "$unprotected")
    fi
    before=$(lost_leases $workers)
    eval "$2"
    # A leader gives up after at most 12 s.
    sleep 20
    if [[ ${unprotected-} ]]; then
        within 15 has_lost_more "$unprotected" "$contrast"
        echo "        leases lost without prismesh: $(($(lost_leases "$unprotected") - contrast))"
    fi
    echo "        leases lost with prismesh: $(($(lost_leases $workers) - before))"
    [[ $(lost_leases $workers) == "$before" ]]
    eval "$3"
    recover
}

power-loss() { control_plane_fault "A control-plane machine is gone for 20 s" 'links $victim all down' 'links $victim all'; }

hang() {
    control_plane_fault "An apiserver hangs for 20 s" 'on $victim pkill -STOP -x kube-apiserver' 'on $victim pkill -CONT -x kube-apiserver'
}

etcd-stopped() { control_plane_fault "etcd is stopped on one node for 20 s" 'stop_etcd $victim' 'start_etcd $victim'; }

# new_service_answers NODE SECONDS: creates a Service and an Ingress. Within this time, the node's client pod must resolve the Service,
# and the node's ingress must answer for it. Prints how long that took. Needs `start_client NODE`.
#
# CoreDNS and traefik reach the API by its ClusterIP. The annotation makes traefik use the new ClusterIP, so the node's kube-proxy must
# reach the API too.
new_service_answers() {
    local name=new-$1-$RANDOM began elapsed stage=resolve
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
