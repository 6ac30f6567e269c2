# The guide for a new cluster whose endpoint is a name in /etc/hosts.
source "$(dirname "$0")/../guides.sh"

control_planes=cp-1
each "cp-1 worker-1" start_machine
install_agents cp-1 worker-1

step "Create a cluster whose endpoint is a name"
each "cp-1 worker-1" follow new-cluster#use-a-name-instead-of-the-address
follow cp-1 new-cluster#create-the-cluster ENDPOINT=api.cluster.internal:7445
become_admin
join_by_guide worker-1
follow cp-1 new-cluster#renew-certificates
upgrade_kubernetes worker-1
clients_use_prismesh worker-1
prints '^success: api.cluster.internal:7445' finding worker-1 kubelet

prints 'another prismesh is running' on worker-1 prismesh run

step "A mistake in the configuration fails the reload, and the agent keeps serving"
on worker-1 'echo "loadbalancers: []" >>/etc/prismesh/config.yaml'
fails_with 'Job for prismesh.service failed' on worker-1 systemctl reload prismesh
within 30 prints ^ready$ state_of worker-1 10.88.0.11:6443
on worker-1 'sed -i /^loadbalancers/d /etc/prismesh/config.yaml; systemctl reload prismesh'

step "The worker is reset, its agent restarts, and it joins again"
quietly on worker-1 'kubeadm reset --force; systemctl restart prismesh'
follow worker-1 new-cluster#join-again-after-a-reset
quietly kubectl delete node worker-1
join_by_guide worker-1
within 60 uses_prismesh worker-1 kubelet

step "doctor finds mistakes on a real node"
# finds CHECK COMMANDS: the check passes before the commands, and not after them.
finds() {
    within 30 prints ^success finding worker-1 "$1"
    on worker-1 "$2"
    prints '^(warning|error):' finding worker-1 "$1"
}
on worker-1 'sed -i "/^seeds/ s/,.*/]/" /etc/prismesh/config.yaml'
finds kubelet 'sed -i s/api.cluster.internal/127.0.0.1/ /etc/kubernetes/kubelet.conf'
finds udp 'iptables -I INPUT -p udp --sport 7447 -j DROP'
on worker-1 iptables -D INPUT -p udp --sport 7447 -j DROP
