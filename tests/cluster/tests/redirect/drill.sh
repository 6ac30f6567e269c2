# The part of redirect.sh that tries `prismesh drill`.

# The agent's user is never redirected.
reaches_load_balancer() {
    on "$1" setpriv --reuid prismesh curl --silent --show-error --insecure --connect-timeout 0.9 --output /dev/null https://10.88.0.10:6443/version
}

is_cut() { cannot_connect reaches_load_balancer worker-1; }

# drill_while COMMAND...: runs the command as soon as a drill has cut worker-1, and prints the drill's output and exit code.
drill_while() {
    on worker-1 'prismesh drill --yes || echo "exit code $?"' &
    # On a busy machine, a slow connection would look like the cut.
    within 10 prints drill on worker-1 nft list tables
    is_cut
    "$@"
    wait $!
}

check_drill_in_progress() {
    reaches_load_balancer worker-2
    fails_with 'another drill is running' on worker-1 prismesh drill --yes
    is_cut
}

drill() {
    local output since
    since=$(ready_since worker-1)
    step "A drill cuts only its node, and passes"
    output=$(drill_while check_drill_in_progress)
    prints 'No program bypasses' echo "$output"
    prints '^passed: ' echo "$output"
    reaches_load_balancer worker-1
    lacks drill on worker-1 nft list tables
    on cp-2 prismesh drill --yes --json | quietly jq -e '.passed and .lease_renewed and .connections > 5 and .addresses == ["10.88.0.10:6443"]'

    step "A drill fails if kubelet is frozen, and stops early if the redirect breaks"
    on worker-1 pkill -STOP -x kubelet
    fails_with '^failed: kubelet has not renewed' on worker-1 prismesh drill --yes
    on worker-1 pkill -CONT -x kubelet
    within 30 has_renewed_lease worker-1 "$EPOCHSECONDS"
    local began=$SECONDS
    output=$(drill_while on worker-1 "systemctl stop prismesh-root; nft delete table ip prismesh")
    prints '^failed: a new connection has failed' echo "$output"
    prints '^exit code 1' echo "$output"
    ((SECONDS - began < 18))
    reaches_load_balancer worker-1
    step "A drill refuses on an unprotected node"
    within 60 has_verdict worker-1 unprotected
    fails_with 'this node is unprotected' on worker-1 prismesh drill --yes
    on worker-1 systemctl start prismesh-root
    recover
    gets_verdict worker-1 protected

    step "An interrupted drill ends its cut at once, and the kernel ends the cut of a killed drill"
    prints '^failed: interrupted' drill_while on worker-1 pkill --full "'^prismesh drill'"
    reaches_load_balancer worker-1
    quietly drill_while on worker-1 pkill -KILL --full "'^prismesh drill'"
    is_cut
    within 20 reaches_load_balancer worker-1
    [[ $(ready_since worker-1) == "$since" ]]

    step "A drill refuses without an answer, on the holder of the address, and for an apiserver's address"
    fails_with 'nothing was cut' on worker-1 prismesh drill
    on worker-1 ip address add 10.88.0.10/32 dev lo
    fails_with 'holds the address' on worker-1 prismesh drill --yes
    on worker-1 ip address delete 10.88.0.10/32 dev lo
    on worker-1 'echo "redirect: 10.88.0.11:6443" >/etc/prismesh/config.yaml; systemctl reload prismesh'
    within 30 fails_with 'is the address of an apiserver' on worker-1 prismesh drill
    on worker-1 'rm /etc/prismesh/config.yaml; systemctl reload prismesh'

    step "A drill refuses if kubelet has an HTTP proxy, which the drill would not cut"
    local drop_in=/run/systemd/system/kubelet.service.d/proxy.conf
    on worker-1 "mkdir -p ${drop_in%/*}; printf '[Service]\nEnvironment=HTTPS_PROXY=http://10.88.0.10:3128\n' >$drop_in
        systemctl daemon-reload; systemctl restart kubelet"
    within 20 fails_with 'would not cut kubelet: its HTTPS_PROXY' on worker-1 prismesh drill
    on worker-1 "rm $drop_in; systemctl daemon-reload; systemctl restart kubelet"
    recover
}
