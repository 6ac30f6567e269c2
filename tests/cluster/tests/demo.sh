# `demo --kubernetes=cluster`. The argument is the number of workers. Those with even numbers have prismesh.
source "$(dirname "$0")/../lib.sh"
source "$here/pods.sh"

without=$(seq -s ' ' -f worker-%g 1 2 "${1:-2}")
with=$(seq -s ' ' -f worker-%g 2 2 "${1:-2}")

# column "WORKER...": prints how many of the workers are Ready, how many of their pods the Service `web` uses,
# and what becomes of a new Service on the first worker.
column() {
    local ready endpoints service
    service=$(new_service_answers "${1%% *}" 5) || true
    ready=$(kubectl get nodes $1 --no-headers | awk '$2 == "Ready" { ready++ } END { print ready + 0 " of " NR }')
    endpoints=$(kubectl get endpointslices --selector kubernetes.io/service-name=web --output json |
        jq --raw-output '[.items[].endpoints[] | select(IN(.nodeName; $ARGS.positional[]))]
            | "\(map(select(.conditions.ready)) | length) of \(length)"' --args $1)
    case ${service#*Service } in
        answers*) service="yes       ${service#*answers }" ;;
        "does not answer"*) service="yes       NO" ;;
        *) service="NO        NO" ;;
    esac
    printf '%-8s %-10s %-23s' "$ready" "$endpoints" "$service"
}

# row TITLE
row() {
    column "$without" >left &
    column "$with" >right
    wait $!
    printf '%-8s %s %s\n' "$1" "$(<left)" "$(<right)"
}

create_cluster "$without $with"
# The workers without prismesh become NotReady. If CoreDNS ran only there, the other workers would lose DNS too.
quietly kubectl cordon $without
start_add_ons "$control_planes $without $with"
quietly kubectl uncordon $without
quietly kubectl create service clusterip web --tcp 8000
each "worker-1 worker-2" start_client
for node in worker-1 worker-2; do within 60 new_service_answers $node 5; done

step "prismesh enable --pods, on the control-plane nodes and on $with"
cp "$PRISMESH_BINARY" prismesh
each "$control_planes ${with#worker-2}" on '/shared/prismesh enable --pods >/dev/null'
on worker-2 /shared/prismesh enable --pods
within 90 is_redirected worker-2 kube-proxy

step "The load balancer dies. Every 10 s, a new Service must resolve in CoreDNS and answer through a worker's ingress"
printf '\n%-8s %-43s %s\n' '' 'without prismesh' 'with prismesh'
printf '%-8s %-43s %s\n' '' 'Ready    endpoints  resolves  answers'{,}
row before
kill_load_balancer
began=$SECONDS
for second in 10 20 30 40 50 60 70; do
    sleep $((began + second > SECONDS ? began + second - SECONDS : 0))
    row "$((SECONDS - began)) s"
    cat right >>outage
done
lacks 'NO|\b0 of' cat outage
quietly kubectl wait --for condition=Ready --timeout 5s nodes $with
