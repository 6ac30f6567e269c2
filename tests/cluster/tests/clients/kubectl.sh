# kubectl's long operations through prismesh stay whole while the load balancer dies. exec and port-forward
# also survive restarts of the agents.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
: "${TEST_BED:?run this with: simulations cluster}"

through_agent() { nsenter --net=/run/netns/worker-2 kubectl --server https://127.0.0.1:7445 --tls-server-name kubernetes "$@"; }

config_maps() { jq -nc "range($2) | {apiVersion: \"v1\", kind: \"ConfigMap\", metadata: {name: \"$1-\(.)\", labels: {$1: \"\"}}, data: {text: (\"x\" * $3)}}"; }

# Prints 1 to 30 within 15 s.
count='for i in $(seq 30); do echo $i; sleep 0.5; done'

watch_and_apply() {
    # kubectl 1.29 would validate for a minute or more before it sends the first object.
    config_maps small 500 1 | quietly through_agent apply --validate=false -f - &
    through_agent get configmaps -l small --watch -o name >watched 2>/dev/null &
    within 120 prints '^500 ' wc -l watched
}

follow_logs() {
    quietly kubectl run counter --image shell:1 --restart Never --overrides "$on_worker" --command -- sh -c "$count"
    within 60 kubectl logs counter
    [[ $(through_agent logs --follow counter) == "$(seq 30)" ]]
}

# The argument says whether kubectl uses WebSocket instead of SPDY.
exec_in_pod() { [[ $(sh -c "$count" | KUBECTL_REMOTE_COMMAND_WEBSOCKETS=$1 through_agent exec -i server -- cat) == "$(seq 30)" ]]; }

forward_port() {
    KUBECTL_PORT_FORWARD_WEBSOCKETS=$1 through_agent port-forward server "$2:8000" &>"forward.$2" &
    within 30 grep Forwarding "forward.$2"
    on worker-2 "curl -sS --limit-rate 1M http://127.0.0.1:$2/random" | cmp - files/random
}

read_list_slowly() {
    on worker-2 'cd /shared; curl -sS --fail --limit-rate 2M --cacert ca.crt --cert admin.crt --key admin.key \
        --resolve kubernetes:7445:127.0.0.1 "https://kubernetes:7445/api/v1/namespaces/default/configmaps?labelSelector=large"' |
        quietly jq -e '[.items[].data.text | length] | add == 50000000'
}

step "get, watch, apply of 500 objects, logs -f, exec and port-forward by SPDY and WebSocket, a 50 MB list"
on_worker='{"spec": {"nodeName": "worker-2", "hostNetwork": true}}'
mkdir -p files
head -c 15000000 /dev/urandom >files/random
config_maps large 50 1000000 | quietly kubectl create -f -
quietly kubectl run server --image shell:1 --overrides "$on_worker" --command -- /opt/kubernetes/file-server /shared/files
quietly through_agent wait --for condition=Ready --timeout 60s pod/server
operations=()
for operation in watch_and_apply follow_logs "exec_in_pod "{true,false} "forward_port "{"true 8001","false 8002"} read_list_slowly; do
    (trap 'echo "failed: $operation"' ERR && $operation) &
    operations+=($!)
done
sleep 5
for machine in $control_planes worker-2; do on "$machine" systemctl restart prismesh; done
kill_load_balancer
prints 'worker-2 +Ready' through_agent get nodes
for job in "${operations[@]}"; do wait "$job"; done
# Only processes of this test bed are visible here.
pkill -x kubectl
quietly kubectl delete --raw '/api/v1/namespaces/default/configmaps?labelSelector=large'
on lb systemctl start haproxy

step "Quiet exec and port-forward stay while each agent restarts, and no node logs a warning"
for websockets in true false; do
    KUBECTL_REMOTE_COMMAND_WEBSOCKETS=$websockets through_agent exec server -- sh -c 'echo Running; sleep 600' &>"exec.$websockets" &
    KUBECTL_PORT_FORWARD_WEBSOCKETS=$websockets through_agent port-forward server :8000 &>"forward.$websockets" &
    within 30 grep Running "exec.$websockets"
    within 30 grep Forwarding "forward.$websockets"
done
begin=$(date +%s)
for machine in $control_planes worker-2; do on "$machine" systemctl restart prismesh; done
sleep 15
prints '^4$' pgrep --count -x kubectl
for machine in $control_planes worker-2; do
    lacks . on "$machine" journalctl --quiet --unit prismesh --since "@$begin" --priority warning
done
pkill -x kubectl
