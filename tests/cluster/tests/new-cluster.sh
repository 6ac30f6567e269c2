# The guides for a cluster without a load balancer, and for its maintenance.
source "$(dirname "$0")/../guides.sh"

workers="worker-1 worker-2 worker-3"
nodes="$control_planes $workers"
each "$nodes" start_machine
install_agents "$control_planes" "$workers"

step "Create the cluster, and join the other nodes through their agents"
follow cp-1 new-cluster#create-the-cluster
become_admin
on worker-1 test ! -e /etc/kubernetes/pki/ca.crt
for node in $workers cp-2 cp-3; do join_by_guide "$node"; done
each "$nodes" is_healthy
each "$workers" clients_use_prismesh
# kubeadm refuses an upgrade while a control-plane node is not Ready.
within 120 all_ready
prints 'server: https://127.0.0.1:7445' kubectl -n kube-public get configmap cluster-info -o yaml
follow cp-1 new-cluster#use-kubectl-from-elsewhere
quietly on cp-1 kubectl --kubeconfig remote.conf get nodes

step "Renew the certificates, and upgrade Kubernetes"
each "$control_planes" follow new-cluster#renew-certificates
upgrade_kubernetes "cp-2 cp-3 worker-1"
within 30 prints 'all cover.*127.0.0.1' finding worker-1 certificates
prints 'server: https://127.0.0.1:7445' kubectl -n kube-system get configmap kube-proxy -o yaml

step "Rotate the gossip keys"
install_keyring() {
    on "$1" cp "$(keyring_file_for "$1")" .
    follow "$1" maintenance#rotate-the-keys-by-hand "KEYRING=$(basename "$(keyring_file_for "$1")")"
}
has_key() { on cp-1 prismesh peers --json | jq -e --arg key "$1" '[.[] | select(.alive and .keys == [$key])] | length == 5'; }
make_keyrings
each "$nodes" install_keyring
new_key=$(on cp-1 prismesh key list /shared/signing-keyring | cut -d' ' -f1)
within 120 has_key "$new_key"
within 120 prints '^5$' peers_with_own_keys cp-1
prints 'gossip keys changed' on worker-1 journalctl -u prismesh

step "Upgrade prismesh and roll back: the agent restarts, kubelet does not, and no connection is refused"
pid() { on worker-1 systemctl show --value -p MainPID "$1"; }
kubelet=$(pid kubelet)
on worker-1 'until [ -e /run/upgraded ]; do
    curl -s -o /dev/null -w "%{exitcode} %{time_total} %{errormsg}\n" --cacert /shared/ca.crt https://127.0.0.1:7445/version || true
    sleep 0.1
done' >requests &
client=$!
for package in packages/next/*.deb packages/*.deb; do
    agent=$(pid prismesh)
    each "$nodes" follow maintenance#upgrade-prismesh "PACKAGE=/shared/$package"
    [[ $(pid prismesh) != "$agent" && $(pid kubelet) == "$kubelet" ]]
done
on worker-1 touch /run/upgraded
wait $client
# An agent that stops may reset a connection after one second (DRAIN_MIN_CONNECTION_AGE). On a busy machine, a request can take longer.
awk '$1 == 0 { served++ } $1 != 0 && !($2 >= 1 && /reset by peer/) { print; failed++ } END { exit failed || !served }' requests

step "Change the address of a control-plane node"
ip -netns cp-3 address add 10.88.1.13/32 dev emulated0
follow cp-3 control-plane-nodes#change-the-address-of-a-node
within 60 prints ^ready$ state_of worker-1 10.88.1.13:6443

step "Remove the node, and add one with its name"
follow cp-3 control-plane-nodes#remove-a-node
ip -netns cp-3 address delete 10.88.1.13/32 dev emulated0
# etcd may need a new leader before it accepts writes again.
within 60 on cp-1 kubectl annotate --overwrite node cp-3 removed=true
within 30 follow cp-1 control-plane-nodes#delete-the-node-object
within 90 ready_apiservers worker-1 2
configure_and_start cp-3
join_by_guide cp-3
each "$nodes" wait_for_apiservers
each "$nodes" is_healthy
within 60 all_ready
