# keepalived and HAProxy on the control-plane nodes fail over as they did before the redirect. worker-2 has no prismesh. Needs helm.
source "$(dirname "$0")/../guides.sh"

protected="$control_planes worker-1"

has_vip() { [[ $(ip -netns "$1" address show to $vip) ]]; }

# holds MACHINE: only this machine has the VIP, and both workers get an answer there.
holds() {
    [[ $(for node in $control_planes; do ! has_vip "$node" || echo "$node"; done) == "$1" ]] || return
    for node in worker-1 worker-2; do
        on $node curl --silent --fail --insecure --max-time 3 "https://$vip:8443/version" || return
    done
}

# fail_over_and_back [COMMAND...]: the command runs while cp-2 has the address.
fail_over_and_back() {
    within 60 holds cp-1
    on cp-1 systemctl stop haproxy
    within 30 holds cp-2
    "$@"
    on cp-1 systemctl start haproxy
    within 30 holds cp-1
}

step "kubeadm $version creates a cluster behind keepalived and HAProxy"
each "$protected worker-2" start_machine
each "$protected worker-2" start_pod_network
each "$control_planes" start_keepalived
within 30 has_vip cp-1
run_kubeadm $vip:8443 "worker-1 worker-2"

step "The VIP leaves a dead HAProxy, without prismesh"
fail_over_and_back

step "The chart's pods become Ready, also on the holder of the address"
prints secondary ip -netns cp-1 address show to $vip
prepare_for_containers "$protected worker-2"
follow cp-1 containers#install-with-helm
within 60 holds cp-1
within 30 prints '"state": ?"local"' on cp-1 prismesh status --json
gets_verdict cp-1 protected
follow cp-1 containers#uninstall-with-helm
for node in $protected worker-2; do within 60 has_no_process "$node"; done
each "$protected worker-2" on rm /usr/local/bin/prismesh

enable_nodes worker-1
# cp-1 has the VIP, and so does not redirect it.
for node in cp-2 cp-3 worker-1; do within 60 redirect_is_active $node; done
each "$protected" gets_verdict protected
within 90 is_redirected worker-1 kubelet

step "A node that has the VIP without HAProxy is degraded, as with an external IP in kube-proxy's IPVS mode"
on worker-1 ip route add local $vip dev lo
gets_verdict worker-1 degraded 'has that address itself.*refused.*IPVS'
on worker-1 ip route delete local $vip dev lo
gets_verdict worker-1 protected
within 60 redirect_is_active worker-1

step "The holder points its own clients at the VIP"
within 60 holds cp-1
follow cp-1 own-clients#turn-it-on
within 60 prints '"kubelet"' on cp-1 ss -tnp state established dst $vip:8443
gets_verdict cp-1 protected

step "The VIP leaves a dead HAProxy, and the former holder's clients move to the agent"
fail_over_and_back within 90 is_redirected cp-1 kubelet
within 60 has_renewed_lease cp-1 "$EPOCHSECONDS"
each "$protected" gets_verdict protected
within 120 all_ready
