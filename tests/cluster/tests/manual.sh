# The guide for configuring a running cluster by hand, the change to `prismesh enable`, and the drill of an apiserver.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

nodes="$control_planes worker-1"
workers=worker-1
leaders_per_node=4

create_cluster worker-1
install_agents "$control_planes" worker-1

step "The clients use the agent, and a drill passes"
each "$nodes" follow manual#redirect-the-clients
gets_verdict worker-1 protected
prints '^passed: ' output_of worker-1 manual#check-a-worker
is_redirected worker-1 kubelet

step "Without --pods, a drill moves the node's clients off their apiserver"
fails_with 'give --apiserver an address' on worker-1 prismesh drill --apiserver --yes
busiest=$(on worker-1 prismesh status --json | jq -r '.upstreams | max_by(.connections).endpoint')
on worker-1 prismesh drill --apiserver "$busiest" --yes --json | tee drill.json
quietly jq -e '.passed and .failover.on_node.in_time > 0 and .failover.in_pods == null' drill.json
fails_with 'run the drill on a worker' on cp-1 prismesh drill --apiserver --yes
fails_with 'cp-9 is not a ready apiserver' on worker-1 prismesh drill --apiserver cp-9 --yes

each "$nodes" on "sed -Ei '/^(cluster|keyring|seeds|apiservers):/d' /etc/prismesh/config.yaml"
each "$control_planes" enable_with_pods
enable_patiently worker-1 ../../README#turn-it-on
each "$nodes" start_pod_network
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
start_leaders worker-1
wait_for_apiservers worker-1
gets_verdict worker-1 protected

choose_victim "With --pods, the drill resets pods too, and costs no lease"
on worker-1 prismesh drill --apiserver "$victim" --yes | tee drill
prints 'connections of pods that were reset: [1-9]' cat drill
prints 'reset connections of.*default/leader-worker-1' on worker-1 journalctl --unit prismesh-root
prints '^0$' lost_leases worker-1
lacks drill on worker-1 nft list tables
wait_for_apiservers worker-1
prints '^passed: ' output_of worker-1 install#drill-a-failed-apiserver

step "The kernel ends the cut of a killed drill"
wait_for_apiservers worker-1
on worker-1 "prismesh drill --apiserver $victim --yes >/dev/null & sleep 5; kill -KILL \$!"
reaches_victim() { on worker-1 curl --silent --insecure --max-time 1 --output /dev/null "https://$(address "$victim"):6443/version"; }
cannot_connect reaches_victim
within 20 reaches_victim
prints '^0$' lost_leases worker-1
