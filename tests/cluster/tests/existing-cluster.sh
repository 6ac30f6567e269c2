# The guide for pointing clients at the agent's listener, and the way back. The machine worker-2 plays a laptop.
source "$(dirname "$0")/../guides.sh"

create_cluster worker-1
nodes="$control_planes worker-1"
enable_nodes worker-1 existing-cluster#start-the-agents
each "$nodes" wait_for_apiservers

step "Point kubelet and kube-proxy"
follow worker-1 existing-cluster#point-kubelet
follow cp-1 existing-cluster#point-kube-proxy
clients_use_prismesh worker-1
is_healthy worker-1

step "kubelet, and kubectl on a laptop, work without the load balancer"
kill_load_balancer
start_machine worker-2
install_package worker-2
on cp-1 cat /etc/kubernetes/admin.conf | on worker-2 'cat >$KUBECONFIG; cp /shared/ca.crt .'
output_of worker-2 existing-cluster#use-kubectl-on-a-laptop &>laptop.log &
within 30 follow worker-2 existing-cluster#point-kubectl
within 30 has_renewed_lease worker-1 "$EPOCHSECONDS"
on lb systemctl start haproxy

step "prismesh can be removed only after its clients have gone back"
way_back() { block "$1" sh | sed 's/127.0.0.1:7445 --tls-server-name kubernetes/10.88.0.10:6443/'; }
kube_proxy_goes_back() {
    local node
    on cp-1 "$(way_back existing-cluster#point-kube-proxy)" || return
    for node in $nodes; do on "$node" prismesh disable --dry-run || return; done
}
fails_with 'kubelet is pointed at the agent' output_of worker-1 uninstall#disable-prismesh
fails_with 'kubelet is pointed at the agent' output_of worker-1 uninstall#remove-the-package
quietly on worker-1 "$(way_back existing-cluster#point-kubelet | sed 's/&& systemctl restart kubelet//')"
lacks tls-server-name on worker-1 cat /etc/kubernetes/kubelet.conf
fails_with 'kubelet still uses the agent' output_of worker-1 uninstall#disable-prismesh
fails_with 'kubelet still uses the agent' output_of worker-1 uninstall#remove-the-package
on worker-1 systemctl restart kubelet
fails_with 'kube-proxy is pointed at the agent' output_of worker-1 uninstall#disable-prismesh
# After the outage, kubelet's watch of the ConfigMap backs off, so a new pod can still get the old kubeconfig.
within 120 kube_proxy_goes_back
each "$nodes" follow uninstall#disable-prismesh
each "$nodes" follow uninstall#remove-the-package
each "$nodes" has_no_process
within 60 has_renewed_lease worker-1 "$EPOCHSECONDS"
