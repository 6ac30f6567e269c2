# The parts of redirect.sh that try `enable`, the root service, `key rotate` and `disable`.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

# Prints all that the commands may change on a machine.
# The root service counts in cluster.json for how many minutes a departed apiserver has been silent.
state_of_prismesh() {
    on "$1" 'set -o pipefail
        find /etc/systemd/system -not -type d -printf "%p %l\n" | sort
        for directory in /etc/prismesh /var/lib/prismesh-root; do
            if [ -d $directory ]; then find $directory -type f -not -name "*lock" -not -name cluster.json -exec sha256sum {} + | sort; fi
        done
        if [ -f /var/lib/prismesh-root/cluster.json ]; then jq ".departed[]? = 0" /var/lib/prismesh-root/cluster.json; fi
        systemctl show --property ActiveState,MainPID prismesh.service prismesh.socket prismesh-root.service
        nft list tables | sed -n /prismesh/p'
}

# changes_nothing MACHINE COMMAND...
changes_nothing() {
    local before
    before=$(state_of_prismesh "$1")
    "${@:2}"
    diff <(echo "$before") <(state_of_prismesh "$1")
}

# ends_with WORD COMMAND...: the command succeeds, and its last line begins with this word.
ends_with() {
    local output
    if output=$("${@:2}") && [[ ${output##*$'\n'} == "$1"* ]]; then return 0; fi
    printf 'expected %s after:\n%s\n' "$1" "$output" >&2
    return 1
}

# refuses MACHINE PATTERN: `enable` fails with this reason, and leaves the machine as it was.
refuses() { changes_nothing "$1" fails_with "$2" on "$1" prismesh enable --pods; }

# The node is protected, and can be scraped from another machine.
follows_recipe() {
    is_protected "$1"
    prints '^prismesh_' on lb curl --silent "http://$(address "$1"):7446/metrics"
}

enable_node() { ends_with changed: on "$1" prismesh enable --pods; }

enable_everywhere() {
    local before
    before=$(state_of_kubernetes)
    each "$protected" install_package
    step "A dry run changes nothing"
    changes_nothing cp-1 quietly on cp-1 prismesh enable --pods --dry-run
    fails_with NotFound kubectl -n kube-system get secret prismesh
    step "Enable prismesh on all nodes at once"
    each "$protected" enable_node
    step "All nodes are protected, and Kubernetes is as it was"
    each "$protected" is_protected
    each "$protected" gets_verdict protected
    for node in cp-1 worker-1; do within 90 prints 'Errors: 0. Warnings: 0.' output_of $node install#check-a-node; done
    diff <(echo "$before") <(state_of_kubernetes)
    each "$protected" on test ! -e /etc/prismesh/config.yaml
    step "A second enable changes nothing, also without the flag"
    has_seeds cp-1 12 13
    has_seeds worker-1 11 12 13
    for node in cp-1 worker-1; do changes_nothing $node ends_with unchanged: on $node prismesh enable; done
}

# has_seeds MACHINE NUMBER...: the seeds are exactly the machines with these last numbers in their addresses.
has_seeds() { [[ $(on "$1" grep ^seeds: /var/lib/prismesh-root/agent.yaml | grep -oP '\d+(?=:7447)' | sort | xargs) == "${*:2}" ]]; }

refusals() {
    step "enable refuses a load balancer that terminates TLS, and port 443"
    install_package worker-3
    quietly on cp-1 'cd /etc/kubernetes/pki; cat apiserver.{crt,key} >/shared/apiserver.pem
        openssl req -x509 -CA ca.crt -CAkey ca.key -newkey rsa:2048 -noenc -keyout - -subj /CN=lb \
            -addext subjectAltName=IP:10.88.0.10 -addext basicConstraints=CA:false >/shared/lb.pem'
    on lb 'cat >/run/other.cfg; systemd-run --quiet --unit other haproxy -f /run/other.cfg' <<-EOF
		defaults
		  timeout connect 5s
		  timeout client 1m
		  timeout server 1m
		listen terminating
		  bind :8443 ssl crt /shared/lb.pem alpn h2
		  bind :8444 ssl crt /shared/apiserver.pem alpn h2
		  mode http
		  server cp-1 10.88.0.11:6443 ssl verify none
		listen shared
		  bind :443
		  server cp-1 10.88.0.11:6443
	EOF
    within 30 on worker-3 curl --silent --insecure https://10.88.0.10:8443/version
    # kubelet does not read its file again.
    use_port() { on worker-3 "sed -Ei 's/(10.88.0.10):[0-9]+/\1:$1/' /etc/kubernetes/kubelet.conf"; }
    for port in 8443 8444; do
        use_port $port
        refuses worker-3 '(if|whether) the load balancer terminates TLS'
    done
    use_port 443
    refuses worker-3 --dedicated-port
    quietly on worker-3 prismesh enable --dedicated-port --dry-run
    use_port 6443
    on lb systemctl stop other

    step "enable exits with 2 if the configuration is wrong"
    prints '^exit code 2$' on worker-3 'echo "max-conections: 1" >/etc/prismesh/config.yaml
        prismesh enable || echo "exit code $?"; rm /etc/prismesh/config.yaml'

    step "enable undoes its changes if the agent reaches no apiserver"
    # Root still reaches the apiservers, so the checks before the changes pass.
    local rule="OUTPUT -m owner --uid-owner prismesh -m iprange --dst-range 10.88.0.11-10.88.0.13 -j DROP"
    on worker-3 iptables -I "$rule"
    refuses worker-3 'unprotected: .* problem: .*as it was before'
    on worker-3 iptables -D "$rule"
    within 40 has_renewed_lease worker-3 "$EPOCHSECONDS"
    follow worker-3 uninstall#remove-the-package
}

secret() {
    step "The Secret does not reveal the signing keyring, and a kubelet can only read it"
    local kubelet="kubectl --kubeconfig /etc/kubernetes/kubelet.conf -n kube-system" key
    on worker-1 "$kubelet get secret prismesh -o json" | jq -r '.data[] | @base64d' >secret
    keys() { keyring_of "$1" | grep -v '^#' | grep -oE '[A-Za-z0-9+/_-]{40,}' | sort -u; }
    keys cp-1 >control-plane-keys
    keys worker-1 >worker-keys
    grep -vxFf worker-keys control-plane-keys >signing-keys
    while read -r key; do grep -qF -- "$key" secret; done <worker-keys
    exits_with 1 grep -Ff signing-keys secret
    fails_with Forbidden on worker-1 "$kubelet annotate secret prismesh written=true"
    fails_with Forbidden on worker-1 "$kubelet delete secret prismesh"
}

# Prints how many requests for single Secrets the apiservers have answered, without watches. The pods of this cluster mount no Secret.
secret_requests() {
    local node
    for node in $control_planes; do kubectl --server "https://$(address "$node"):6443" get --raw /metrics; done |
        awk '/^apiserver_request_total.*resource="secrets",scope="resource"/ { sum += $NF } END { print sum }' | grep .
}

# watch_of MACHINE: prints the local address of the connection of the root service, which opens a new connection whenever it renews its watches.
watch_of() {
    on "$1" 'ss -Htnp state established | grep "pid=$(systemctl show --value --property MainPID prismesh-root),"' |
        awk '/:6443 / { print $3 }' | grep .
}

idle() {
    step "While idle for 70 s, each node keeps one connection, and makes no request"
    local before
    requests() { secret_requests && for node in $protected; do watch_of "$node" || return; done; }
    within 90 requests
    before=$(requests)
    sleep 70
    diff <(echo "$before") <(requests)
}

key_ids() { keyring_of "$1" | on "$1" 'cat >/run/keys; prismesh key list /run/keys' | awk '{ print $1 }' | xargs; }

has_keys() { [[ $2 && $(key_ids "$1") == "$2" ]]; }

# is_rotated OLD_ID: all nodes have one key, which is not the old key.
is_rotated() {
    local new
    new=$(key_ids cp-1)
    [[ $new != "$1" && $new != *' '* ]]
    each "$protected" has_keys "$new"
    within 60 prints '^4$' peers_with_own_keys cp-1
}

key-rotation() {
    step "One command rotates the keys"
    local old
    old=$(key_ids cp-1)
    follow cp-1 maintenance#rotate-the-gossip-keys
    is_rotated "$old"

    step "A rotation names the node that it waits for, and after an interruption the next run keeps none of its keys"
    old=$(key_ids cp-1)
    on worker-1 systemctl stop prismesh-root
    on cp-1 systemd-run --quiet --unit rotation prismesh key rotate
    within 60 prints 'waiting: 1 of [^:]*: worker-1 at' on cp-1 "journalctl --unit rotation --output cat | tr -s '[:space:]' ' '"
    on cp-1 systemctl kill --signal KILL rotation
    has_keys worker-1 "$old"
    local added
    added=$(key_ids cp-1)
    on worker-1 systemctl start prismesh-root
    follow cp-2 maintenance#rotate-the-gossip-keys
    is_rotated "$old"
    [[ $added == "$old "* ]]
    lacks "${added#"$old "}" key_ids cp-1

    step "A node that is off during a rotation gets the keys when it returns"
    old=$(key_ids cp-1)
    stop_machine worker-2
    follow cp-1 maintenance#rotate-the-gossip-keys
    step "The node returns"
    start_machine worker-2
    within 120 has_keys worker-2 "$(key_ids cp-1)"
    is_rotated "$old"
    recover
}

is_disabled() {
    has_no_table "$1"
    has_no_process "$1"
    on "$1" test ! -e /var/lib/prismesh-root
}

single-file() {
    step "One downloaded file is enough"
    on worker-3 'cp /shared/packages/prismesh-*-linux-amd64 .; if id prismesh &>/dev/null; then userdel prismesh; fi'
    enable_and_disable_file /usr/local/bin/prismesh
    prints '^60746$' on worker-3 id -u prismesh
    step "It is also enough with a read-only /usr"
    on worker-3 'mount -o bind,ro /usr /usr; test ! -w /usr/local/bin'
    enable_and_disable_file /opt/bin/prismesh
    on worker-3 umount --lazy /usr
    within 40 has_renewed_lease worker-3 "$EPOCHSECONDS"
}

# enable_and_disable_file PROGRAM: `enable` must install itself at this path of worker-3.
enable_and_disable_file() {
    local unit
    ends_with changed: output_of worker-3 install#without-a-package
    for unit in prismesh prismesh-root; do
        prints "^$1 " on worker-3 "ps -o args= \$(systemctl show --value --property MainPID $unit)"
    done
    within 90 is_redirected worker-3 kubelet
    ends_with unchanged: on worker-3 "$1" enable
    within 60 on worker-3 "$1" disable --dry-run
    ends_with changed: on worker-3 "$1" disable
    is_disabled worker-3
    lacks prismesh on worker-3 find /etc/systemd/system
    follow worker-3 uninstall#remove-an-agent-without-a-package
}

disable() {
    step "prismesh disable is the way back"
    local before since
    before=$(state_of_kubernetes)
    since=$(ready_since $protected)
    changes_nothing worker-1 quietly on worker-1 prismesh disable --dry-run
    kill_load_balancer
    within 60 fails_with 'load balancer .* is down' on worker-1 prismesh disable --dry-run
    fails_with 'load balancer .* is down' on worker-1 dpkg --remove prismesh
    on lb systemctl start haproxy
    for node in $protected; do within 90 quietly on "$node" prismesh disable --dry-run; done
    # Neither a file that a tool has overwritten nor a mistake in it blocks the way back.
    on worker-1 'echo "max-connections: 900" >/etc/prismesh/config.yaml; systemctl reload prismesh'
    on worker-2 'echo "max-conections: 1" >/etc/prismesh/config.yaml'
    for node in $workers $control_planes; do
        ends_with changed: output_of "$node" uninstall#disable-prismesh
        is_disabled "$node"
    done
    fails_with 'not enabled' on worker-1 prismesh drill --yes
    prints '^max-connections: 900$' on worker-1 cat /etc/prismesh/config.yaml
    changes_nothing worker-1 ends_with unchanged: output_of worker-1 uninstall#disable-prismesh
    for node in $workers; do
        within 40 has_renewed_lease "$node" "$EPOCHSECONDS"
        pod_reaches_api "client-$node"
    done
    each "$protected" follow uninstall#remove-the-package
    follow cp-1 uninstall#delete-the-secret
    diff <(echo "$before") <(state_of_kubernetes)
    [[ $(ready_since $protected) == "$since" ]]
}

# After `disable`, this part begins with a cluster that has nothing of prismesh.
ansible() {
    step "The playbook enables prismesh on all nodes, and a second run changes nothing"
    recipe ansible packages/*_amd64.deb >playbook.yaml
    prepare_ansible "$workers"
    quietly play
    each "$protected" follows_recipe
    within 90 has_seeds worker-1 11 12 13
    [[ $(play 2>&1 | grep -c 'ok=[45] *changed=0 .*failed=0') == 5 ]]
}
