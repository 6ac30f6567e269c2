# The guides for a cluster behind a load balancer: using prismesh, retiring the load balancer, and the way back.
source "$(dirname "$0")/../guides.sh"

create_cluster worker-1
nodes="$control_planes worker-1"
enable_nodes worker-1 existing-cluster#start-the-agents

# kubelet updates the volumes of a pod when the pod changes, or else within two minutes.
refresh_kube_proxy() { quietly kubectl -n kube-system annotate --overwrite pods -l k8s-app=kube-proxy refresh=$RANDOM; }

step "Point kubelet and kube-proxy"
each "$nodes" wait_for_apiservers
each "$nodes" follow existing-cluster#keep-the-load-balancer-as-a-fallback
prints 'kubelet \(pid [0-9]+\) has a connection' finding worker-1 load-balancer
fails_with 'Give --control-plane' output_of cp-1 existing-cluster#point-kubelet
on worker-1 cp /etc/kubernetes/kubelet.conf original.conf
follow worker-1 existing-cluster#point-kubelet
follow cp-1 existing-cluster#point-kube-proxy
clients_use_prismesh worker-1
follow worker-1 existing-cluster#check-each-node
each "$nodes" is_healthy
on worker-1 touch /etc/kubernetes/kubelet.conf
prints 'another program has written' finding worker-1 kubelet-rewritten
prints already on worker-1 prismesh kubeconfig point /etc/kubernetes/kubelet.conf

step "kubeadm upgrade reverts kube-proxy, and doctor notices"
upgrade_kubernetes "cp-2 cp-3 worker-1"
refresh_kube_proxy
within 120 prints 'has reverted it' finding cp-1 kube-proxy
follow cp-1 existing-cluster#point-kube-proxy
is_healthy worker-1

step "A worker joins later"
each "worker-2 worker-3" start_machine
each "worker-2 worker-3" install_package
join_node worker-2
follow worker-2 existing-cluster#start-the-agents
follow worker-2 existing-cluster#point-kubelet
clients_use_prismesh worker-2

step "kube-proxy goes back to the load balancer"
fails_with 'kubelet is pointed at the agent' output_of worker-1 uninstall#disable-prismesh
follow cp-1 uninstall#restore-kube-proxy
within 60 prints 'kube-proxy \(pid [0-9]+\) has a connection' finding worker-1 load-balancer

step "In-cluster configuration needs a name that the certificates cover"
# in_cluster_client HOST PATTERN
in_cluster_client() {
    local pod=client-$RANDOM
    quietly kubectl run $pod --image shell:1 --restart Never --env "KUBERNETES_SERVICE_HOST=$1" --env KUBERNETES_SERVICE_PORT=7445 \
        --overrides '{"spec": {"nodeName": "worker-1", "hostNetwork": true}}' --command -- /opt/kubernetes/in-cluster-client
    within 60 prints "$2" kubectl logs $pod
}
in_cluster_client 127.0.0.1 'x509: .*not 127.0.0.1'
follow worker-1 server-name#use-a-name-that-the-certificates-have
in_cluster_client kubernetes.default.svc '200 OK'
kubectl -n kube-system get configmap kubeadm-config -o json |
    jq --arg new "$(block server-name#add-the-address-to-the-cluster-configuration yaml)" '.data[] |= sub("apiServer: {}"; $new)' |
    quietly kubectl replace -f -
follow cp-1 server-name#issue-a-new-certificate
within 90 prints '10.88.0.12:6443 \(cp-2\): its certificate lacks 127.0.0.1' finding worker-1 names
each "cp-2 cp-3" follow server-name#issue-a-new-certificate
within 90 follow worker-1 server-name#check-the-certificates
in_cluster_client 127.0.0.1 '200 OK'

step "Retire the load balancer, then upgrade and join without it"
follow cp-1 migrate#change-the-clusters-endpoint
each "$control_planes" follow migrate#point-the-administrators-kubeconfig
each "$nodes" follow migrate#remove-the-fallback
on lb systemctl stop haproxy
quietly on cp-1 kubeadm upgrade node
join=$(on cp-1 kubeadm token create --print-join-command)
quietly on worker-3 prismesh enable --no-redirect 10.88.0.11:6443 "${join#*:7445}"
join_by_guide worker-3
clients_use_prismesh worker-3

step "Remove prismesh"
on lb systemctl start haproxy
follow cp-1 migrate#change-the-clusters-endpoint ENDPOINT=10.88.0.10:6443
by_hand=s/127.0.0.1:7445/10.88.0.10:6443/
kubectl -n kube-system get configmap kube-proxy -o yaml | sed $by_hand | quietly kubectl replace -f -
prints 'earlier server is unknown' output_of worker-3 uninstall#restore-the-files
on worker-3 sed -i $by_hand /etc/kubernetes/kubelet.conf
each "$nodes worker-2 worker-3" follow uninstall#restore-the-files
refresh_kube_proxy
for node in $nodes worker-2 worker-3; do within 120 follow "$node" uninstall#disable-prismesh; done
each "$nodes worker-2 worker-3" follow uninstall#remove-the-package
on worker-1 cmp /etc/kubernetes/kubelet.conf original.conf
each "$nodes worker-2 worker-3" has_no_process
within 60 prints kubelet on worker-1 ss -tnp dst 10.88.0.10
within 60 on worker-1 'journalctl _PID=$(pgrep -x kubelet) | grep "Successfully registered node"'
within 30 on cp-1 kubectl get nodes
