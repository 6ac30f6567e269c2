# The main job, from the deb and by the guides: a worker keeps working while the load balancer is dead. Waits for events, and
# measures no times.
source "$(dirname "$0")/../guides.sh"

create_cluster worker-1
enable_nodes worker-1
within 120 is_redirected worker-1 kubelet
cluster_is_all_right() { prints '^All right: .* nodes live' on cp-1 prismesh status --cluster --wait --nodes 4 --timeout 5m; }
cluster_is_all_right

step "A drill passes"
within 120 prints '^passed: ' output_of worker-1 install#run-a-drill

step "The load balancer dies"
# On a node with prismesh, the agent would answer.
load_balancer_answers() { on lb curl --silent --insecure https://10.88.0.10:6443/readyz; }
within 60 load_balancer_answers
kill_load_balancer
cannot_connect load_balancer_answers

step "The worker renews its lease, and runs a new pod"
lease() { kubectl -n kube-node-lease get lease worker-1 -o 'jsonpath={.spec.renewTime}'; }
has_renewed() { now=$(lease) && [[ $now != "$1" ]]; }
before=$(lease)
within 120 has_renewed "$before"
within 60 kubectl run new --image shell:1 --overrides '{"spec": {"nodeName": "worker-1", "hostNetwork": true}}' --command -- sleep infinity
within 120 kubectl wait --for condition=Ready --timeout 5s pod/new node/worker-1

step "The dead load balancer is a problem of the cluster, and the worker stays protected"
within 60 prints 'problem +load balancer is down' on cp-1 'prismesh status --cluster || true'
exits_with 1 on cp-1 prismesh status --cluster
gets_verdict worker-1 protected 'load balancer .* is down'

step "A bundle has the rules, and the log of the root service"
on worker-1 prismesh bundle --output - >bundle.txt
section() { awk -v heading="===== $1" '/^===== / { is_wanted = $0 == heading; next } is_wanted' bundle.txt; }
for name in rules 'log of the root service'; do
    prints . section "$name"
    lacks '^not available|No entries' section "$name"
done
