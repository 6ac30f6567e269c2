# The parts of installers.sh that follow a node through its life.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

lone-worker() {
    step "A worker is the first node, and has no RBAC permissions"
    kubeadm_layout
    enables worker-1 degraded
    outlasts_load_balancer worker-1
    step "One enable of an administrator completes it"
    enables cp-1 protected
    becomes worker-1 protected
    within 60 has_keyring worker-1 verify-only
    outlasts_load_balancer worker-1 cp-1
}

no-udp() {
    step "All nodes are enabled at once, and no UDP passes between them"
    local rule="INPUT ! -i lo -p udp -j DROP"
    kubeadm_layout
    each "$nodes" on iptables -I "$rule"
    each "$nodes" follow install#enable-prismesh
    each "$nodes" becomes protected 7447
    outlasts_load_balancer $nodes
    each "$nodes" on iptables -D "$rule"
    all_gossip
}

outage() {
    step "Nodes are enabled while the load balancer is dead"
    kubeadm_layout
    kill_load_balancer
    refuses worker-1 --apiserver
    enables cp-1 protected
    follow worker-1 install#during-an-outage
    # An enabled node knows the apiservers.
    enables worker-1 protected
    outlasts_load_balancer worker-1 cp-1
}

# The worker is protected without any other agent, and so without keys.
enable_worker_alone() { enables worker-1 protected --admin-kubeconfig /shared/admin.conf "$@"; }

flags() {
    step "A flag that is left out keeps its value"
    kubeadm_layout
    on worker-1 mv /etc/kubernetes/{kubelet,other}.conf
    enable_worker_alone --pods --kubeconfig ../../etc/kubernetes/other.conf
    prints '^unchanged:' on worker-1 prismesh enable
    # Without gossip, the worker's next probe would be minutes away.
    enables cp-1 protected
    within 60 has_keyring worker-1 verify-only
    pods_are_protected
    enables worker-1 degraded --no-pods --no-redirect
    enables worker-1 degraded
    has_no_table worker-1
    enables worker-1 protected --redirect
    lacks '^steer-pods:' on worker-1 cat $state/agent.yaml
    outlasts_load_balancer worker-1
}

short-list() {
    step "A short or empty list removes no apiserver that answers"
    unlisted_apiservers
    list 10.88.0.11 10.88.0.12
    kubeadm_node worker-1
    enable_worker_alone
    for listed in 10.88.0.11 ""; do
        list $listed
        within 30 prints '^\["10.88.0.11:6443"]' on worker-1 jq -c .listed $state/cluster.json
        on worker-1 systemctl restart prismesh-root prismesh
        within 30 ready_apiservers worker-1 2
        outlasts_load_balancer worker-1
    done
}

# A reload makes a whole reconcile, and the restart a new connection to the API.
is_still_a_member() {
    on worker-1 "systemctl restart prismesh-root; systemctl reload prismesh"
    becomes worker-1 "$@"
    quietly keyring_of worker-1
}

membership() {
    local file=/etc/kubernetes/kubelet.conf
    kubeadm_layout
    start_kubelet worker-1 --kubeconfig=$file
    enables cp-1 protected
    enables worker-1 protected

    step "A stopped kubelet, a 401, a deleted kubeconfig and a new CA end no membership"
    on worker-1 'systemctl stop "part-kubelet-*"'
    is_still_a_member protected
    credentials='token: wrong' kubeconfig - "$endpoint" | put worker-1 $file
    is_still_a_member degraded '(401|Unauthorized)'
    outlasts_load_balancer worker-1
    on worker-1 rm $file
    is_still_a_member degraded kubelet.conf
    outlasts_load_balancer worker-1
    certificate new-ca /CN=new
    cat new-ca.crt ca.crt | put worker-1 /etc/kubernetes/pki/ca.crt
    authority='certificate-authority: pki/ca.crt' kubeconfig worker-1 "$endpoint" | put worker-1 $file
    is_still_a_member protected
    outlasts_load_balancer worker-1
    # No apiserver has a certificate of the new CA yet.
    put worker-1 /etc/kubernetes/pki/ca.crt <new-ca.crt
    is_still_a_member unprotected
    kubeadm_node worker-1
    becomes worker-1 protected

    step "The redirect ends when kubeconfig and CA are deleted, although the apiservers still answer"
    kill_load_balancer
    on worker-1 rm -r $file /etc/kubernetes/pki
    within 15 cannot_connect request worker-1 "$endpoint"
    becomes worker-1 unprotected
    lacks 'keyring|secret|token|cluster' on worker-1 ls $state
    within 30 prints '^0$' on worker-1 'prismesh status --json | jq ".upstreams | length"'
    quietly on worker-1 prismesh disable --dry-run
    start_load_balancer

    step "The node follows its next join by itself"
    kubeadm_node worker-1
    becomes worker-1 protected
    outlasts_load_balancer worker-1
}

# worker-1 learns the endpoint's name from DNS, and then the name dies.
gets_hosts_entry() {
    serve_name 10.88.0.10
    within 30 reaches_name worker-1
    enable_worker_alone
    within 60 on worker-1 grep 10.88.0.10 $state/last-answer.json
    serve_name ''
    within 60 on worker-1 grep api.cluster.test /etc/hosts
}

hosts-entry() {
    step "disable removes the entry in /etc/hosts"
    kubeadm_layout api.cluster.test:6443
    on worker-1 'cp /etc/hosts{,.before}; echo nameserver 10.88.0.10 >/etc/resolv.conf'
    gets_hosts_entry
    quietly on worker-1 prismesh disable --force
    on worker-1 'cmp /etc/hosts{,.before}'

    step "So does the end of the membership"
    gets_hosts_entry
    on worker-1 'rm -r /etc/kubernetes/{kubelet.conf,pki}'
    within 30 on worker-1 "cmp /etc/hosts{,.before} && test ! -e $state/last-answer.json"
    on worker-1 ': >/etc/resolv.conf'
    on lb systemctl stop name-server
}

https-proxy() {
    local flag=--kubeconfig=/etc/kubernetes/kubelet.conf proxy=--setenv=HTTPS_PROXY=http://proxy:3128
    step "enable refuses a kubelet with an HTTPS_PROXY, unless it has a NO_PROXY"
    kubeadm_layout
    start_kubelet worker-1 $flag $proxy
    refuses worker-1 HTTPS_PROXY
    on worker-1 'systemctl stop "part-kubelet-*"'
    start_kubelet worker-1 $flag $proxy --setenv=NO_PROXY=10.88.0.0/24
    enable_worker_alone
}
