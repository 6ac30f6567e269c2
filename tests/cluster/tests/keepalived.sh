# keepalived and HAProxy on the control-plane nodes fail over as they did before the redirect. worker-2 has no prismesh.
source "$(dirname "$0")/../guides.sh"

protected="$control_planes worker-1"

has_virtual_address() { [[ $(ip -netns "$1" address show to $virtual_address) ]]; }

# holds MACHINE: only this machine has the virtual address, and both workers get an answer there.
holds() {
    [[ $(for node in $control_planes; do ! has_virtual_address "$node" || echo "$node"; done) == "$1" ]] || return
    for node in worker-1 worker-2; do
        on $node curl --silent --fail --insecure --max-time 3 "https://$virtual_address:8443/version" || return
    done
}

fail_over_and_back() {
    within 60 holds cp-1
    on cp-1 systemctl stop haproxy
    within 30 holds cp-2
    on cp-1 systemctl start haproxy
    within 30 holds cp-1
}

step "kubeadm $version creates a cluster behind keepalived and HAProxy"
each "$protected worker-2" start_machine
each "$protected worker-2" start_pod_network
each "$control_planes" start_keepalived
within 30 has_virtual_address cp-1
run_kubeadm $virtual_address:8443 "worker-1 worker-2"

step "The virtual address leaves a dead HAProxy, without prismesh"
fail_over_and_back

step "It does the same with prismesh"
enable_nodes worker-1
# cp-1 has the virtual address, and so does not redirect it.
for node in cp-2 cp-3 worker-1; do within 60 redirect_is_active $node host; done
each "$protected" gets_verdict protected
within 90 is_redirected worker-1 kubelet
fail_over_and_back
within 120 all_ready
