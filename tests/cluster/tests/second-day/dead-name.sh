# The load balancer's name dies with the load balancer. dnsmasq on lb serves the name, and the workers ask through systemd-resolved.

dead-name() {
    local workers="worker-1 worker-2" changed
    step "The workers know the load balancer by a name"
    serve_name 10.88.0.10
    each "$workers" use_name
    within 60 on worker-1 grep 10.88.0.10 /var/lib/prismesh-root/last-answer.json
    within 60 has_verdict worker-1 protected
    each "$workers" reaches_name
    # sed renames a new file over the one that the unit has mounted.
    on worker-1 'sed -i "" /etc/hosts; cp /etc/hosts /etc/hosts.before'

    step "The name and the load balancer die"
    serve_name ''
    kill_load_balancer
    within 60 has_verdict worker-1 degraded '/etc/hosts has its last addresses'
    changed=$(on worker-1 stat -c %z /etc/hosts)
    each "$workers" on systemctl restart kubelet
    within 60 has_renewed_lease worker-1 "$(date +%s)"
    fails_with 'Could not resolve' reaches_name worker-2
    within 30 prints '1 node degraded' on cp-1 prismesh status --cluster
    lacks 'All right' on cp-1 'prismesh status --cluster || true'
    # systemd-resolved answers from the entry, and that has not removed the entry.
    quietly on worker-1 getent --service dns ahostsv4 api.cluster.test
    [[ $(on worker-1 stat -c %z /etc/hosts) == "$changed" ]]

    step "The worker shuts down, and boots without the entry"
    on worker-1 'systemctl stop prismesh.socket prismesh; systemctl stop prismesh-root; cmp /etc/hosts{,.before}'
    reboot_machine worker-1
    within 90 has_renewed_lease worker-1 "$(date +%s)"
    within 30 has_verdict worker-1 degraded '/etc/hosts has its last addresses'

    step "The name returns"
    serve_name 10.88.0.10
    start_haproxy lb 6443
    within 60 on worker-1 'cmp /etc/hosts{,.before}'
    within 60 has_verdict worker-1 protected

    each "$workers" use_address
    within 30 on worker-1 test ! -e /var/lib/prismesh-root/last-answer.json
    on lb systemctl stop name-server
    recover
}

use_name() {
    on "$1" 'cat >/etc/systemd/system/resolved.service' <<-EOF
		[Service]
		Type=notify
		ExecStart=$(cd "$PROGRAMS" && find dns -type f -path '*/systemd/systemd-resolved' -printf /opt/kubernetes/%p)
		[Install]
		WantedBy=multi-user.target
	EOF
    quietly on "$1" 'id systemd-resolve || useradd --system systemd-resolve
        printf "[Resolve]\nDNS=10.88.0.10\nLLMNR=no\nMulticastDNS=no\n" >/etc/systemd/resolved.conf
        systemctl enable --now resolved
        echo nameserver 127.0.0.53 >/etc/resolv.conf
        sed -i s,//10.88.0.10:,//api.cluster.test:, /etc/kubernetes/kubelet.conf
        systemctl restart kubelet'
}

use_address() {
    quietly on "$1" 'sed -i s,//api.cluster.test:,//10.88.0.10:, /etc/kubernetes/kubelet.conf
        : >/etc/resolv.conf
        systemctl disable --now resolved
        systemctl restart kubelet'
}
