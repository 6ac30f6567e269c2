# The guide for configuring a running cluster by hand, the change to `prismesh enable`, and the trial of `--pods`.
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

each "$nodes" on "sed -Ei '/^(cluster|keyring|seeds|apiservers):/d' /etc/prismesh/config.yaml"
each "$control_planes" enable_with_pods
enable_patiently worker-1 ../../README#turn-it-on
each "$nodes" start_pod_network
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
start_leaders worker-1
wait_for_apiservers worker-1
gets_verdict worker-1 protected

choose_victim "The trial of --pods steers and resets pods, and costs no lease"
output_of worker-1 pods#see-it-work "APISERVER=$(address "$victim")" | tee trial
prints 'steering pods' cat trial
prints 'reset connections of' cat trial
prints '^0$' lost_leases worker-1
