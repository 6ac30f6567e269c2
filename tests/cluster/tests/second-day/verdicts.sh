# Faults that leave the agents running must not leave the cluster "All right".

cluster_says() { prints "$1" on cp-1 prismesh status --cluster "${@:2}"; }

verdicts() {
    local node
    within 60 cluster_says '^All right: 3 of 3 apiservers ready, 4 of 4 nodes live'

    step "The Secret is deleted, and enable repairs it"
    quietly kubectl -n kube-system delete secret prismesh
    for node in ${protected:?}; do within 30 has_verdict "$node" degraded Secret; done
    within 15 cluster_says '4 nodes degraded'
    quietly on cp-1 prismesh enable
    within 30 cluster_says '^All right'

    step "A worker's root service is frozen, and its agent rejects the keyring"
    on worker-1 'systemctl kill --signal STOP prismesh-root; sed -i "s/^keyring-data: .*/keyring-data: damaged/" /var/lib/prismesh-root/agent.yaml'
    within 20 has_verdict worker-1 degraded 'cannot be applied.*keyring'
    within 15 cluster_says '1 node degraded'
    within 40 prints 'has not checked' on worker-1 prismesh status --json
    on worker-1 systemctl kill --signal CONT prismesh-root
    within 30 cluster_says '^All right'

    step "No node redirects its clients, although heartbeats arrive"
    for node in $protected; do
        on "$node" "nft 'table ip other { chain output { type nat hook output priority -120
            ip daddr 10.88.0.10 tcp dport 6443 dnat to 10.88.0.11; }; }'"
    done
    within 40 cluster_says '4 nodes unprotected'
    has_verdict worker-1 unprotected 'does not arrive at the agent'
    prints '"state": "active"' on worker-1 prismesh status --json
    exits_with 1 on worker-1 prismesh status
    prints '^error: unprotected' finding worker-1 verdict
    prints 'level="unprotected"\} 1' on worker-1 curl --silent http://127.0.0.1:7446/metrics
    for node in $protected; do on "$node" nft delete table ip other; done
    within 40 cluster_says '^All right'

    step "A worker without UDP stays protected, but is a problem of the cluster unless it was deleted"
    on worker-1 iptables -I INPUT -p udp --sport 7447 -j DROP
    within 60 has_verdict worker-1 protected 'later without gossip: no answer from'
    on worker-1 'systemctl stop prismesh.socket prismesh; iptables -D INPUT -p udp --sport 7447 -j DROP'
    within 60 cluster_says '^Needs attention: .* 3 of 4 nodes live'
    within 15 cluster_says '^All right' --nodes 3
    on worker-1 systemctl start prismesh
    recover
}
