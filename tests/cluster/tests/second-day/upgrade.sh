# `kubeadm upgrade` to the next minor version, with `--control-plane` left on for cp-3.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

next_version=1.34.3

# Running programs keep their version until kubeadm or systemd restarts them.
install_next_version() {
    quietly on "$1" 'mount --bind /shared/next /opt/kubernetes; ctr --namespace k8s.io images import /opt/kubernetes/images.tar'
}

upgrade() {
    step "kubeadm upgrades from $version to v$next_version"
    local node before
    prints '^v1\.33\.' echo "$version"
    mkdir next
    cp --dereference "$PROGRAMS/../$next_version"/{kube{adm,ctl,let,-apiserver,-controller-manager,-scheduler,-proxy},etcd,containerd{,-shim-runc-v2},ctr,images.tar} next
    follow cp-3 own-clients#turn-it-on
    own_clients_are_redirected cp-3
    before=$(ready_since worker-1)
    each "$protected worker-2" install_next_version
    upgrade_kubernetes "cp-2 cp-3 worker-1"
    [[ $(ready_since worker-1) == "$before" ]]
    # The new kubelet replaces all static pods some seconds after its start, so wait for the apiserver that it starts.
    for node in $control_planes; do edit_apiserver "$node" ''; done
    on worker-1 systemctl restart kubelet
    for node in $control_planes; do prints "v$next_version" kubectl --server "https://$(address "$node"):6443" get --raw /version; done
    for node in $protected; do within 60 prints "v$next_version" kubectl get node "$node"; done
    quietly kubectl -n kube-system rollout status --timeout 3m daemonset kube-proxy

    step "The verdict says that kubeadm has undone --control-plane, and enable repeats it"
    within 60 has_verdict cp-3 degraded 'kubelet.conf.*kubeadm upgrade'
    prints '^changed: .*kubelet.conf' on cp-3 prismesh enable
    own_clients_are_redirected cp-3
    recover

    step "The upgraded nodes outlast the load balancer"
    kill_load_balancer
    within 60 is_redirected worker-1 kube-proxy
    for node in cp-3 worker-1; do within 30 has_renewed_lease $node "$EPOCHSECONDS"; done
    on lb systemctl start haproxy
}
