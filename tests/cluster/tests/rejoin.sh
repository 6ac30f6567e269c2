# After one `enable`, a node follows `kubeadm join` and `kubeadm reset` through both roles and into another cluster.
source "$(dirname "$0")/../guides.sh"

# has_keyring MACHINE signing|verify-only
has_keyring() {
    local -A prefixes=([signing]=prismesh-signing ["verify-only"]=prismesh-verify-only)
    within 120 prints "^${prefixes[$2]}" keyring_of "$1"
}

init() { quietly on "$1" kubeadm init --kubernetes-version "$version" --control-plane-endpoint 10.88.0.10:6443; }

reset() {
    quietly on "$1" kubeadm reset --force
    gets_verdict "$1" unprotected 'has left its cluster'
    within 30 has_no_table "$1"
    lacks keyring on "$1" cat /var/lib/prismesh-root/agent.yaml
}

step "kubeadm $version creates a cluster"
control_planes=cp-1
each "lb cp-1 cp-2 worker-1" start_machine
start_haproxy lb 6443
init cp-1
become_admin
join_node worker-1
enable_nodes worker-1
join=$(on cp-1 kubeadm token create --print-join-command)

step "A node is enabled, and then joins as a control-plane node"
install_package cp-2
follow cp-2 automation#enable-a-node-before-it-joins "JOIN='${join#kubeadm join }'"
has_keyring cp-2 verify-only
join_node cp-2
has_keyring cp-2 signing
within 120 prints '^cp-2 +control-plane ' on cp-1 prismesh peers
within 120 ready_apiservers worker-1 2
gets_verdict cp-2 protected
prints ^unchanged: on cp-2 prismesh enable
# From now on there is only one apiserver, so with `--pods` the node would be degraded.
quietly on cp-2 prismesh enable --no-pods

step "The node is reset, and joins as a worker"
reset cp-2
within 60 kubectl delete --ignore-not-found node cp-2
quietly on cp-2 "$join"
has_keyring cp-2 verify-only
gets_verdict cp-2 protected
within 90 is_redirected cp-2 kubelet
within 120 prints '^cp-2 +worker .* live' on cp-1 prismesh peers

step "Two nodes are reset, and make a new cluster at the same address, while the old apiserver runs"
on lb "sed -i '/server cp-1/d' /etc/haproxy/haproxy.cfg; systemctl restart haproxy"
each "cp-2 worker-1" reset
# The agent notices only after 2 s without a heartbeat that its redirect has ended.
within 5 on worker-1 prismesh disable --dry-run
init cp-2
quietly on worker-1 "$(on cp-2 kubeadm token create --print-join-command)"
within 60 on cp-2 kubectl --server https://10.88.0.12:6443 get node worker-1
gets_verdict worker-1 degraded 'no RBAC permissions'

step "One enable grants the RBAC permissions in the new cluster"
follow cp-2 install#enable-prismesh
each "cp-2 worker-1" gets_verdict protected
quietly kubectl get --raw /readyz
lacks . state_of worker-1 10.88.0.11:6443
kill_load_balancer
quietly on worker-1 kubectl --kubeconfig /etc/kubernetes/kubelet.conf get node worker-1
