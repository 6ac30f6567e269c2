# All control-plane nodes are replaced at new addresses, and the keys are rotated afterwards. Beside the enabled worker, an agent
# on the machine lb has only gossip, and a seed that is removed. worker-2 is off meanwhile, and UDP is blocked for worker-3.
source "$(dirname "$0")/../guides.sh"

create_cluster "worker-1 worker-2 worker-3"
enable_nodes "worker-1 worker-2 worker-3"
each "worker-1 worker-2 worker-3" wait_for_apiservers
since=$(ready_since worker-1 worker-3)
stop_machine worker-2
on worker-3 iptables --insert OUTPUT -p udp --dport 7447 -j DROP
install_package lb
keyring_of worker-1 | on lb 'umask 077; cat >/run/keyring'
cluster=$(on worker-1 prismesh status --json | jq -r .cluster)
on lb systemd-run --quiet --unit agent prismesh run --cluster "$cluster" --keyring /run/keyring --seed 10.88.0.11:7447 \
    --ca /shared/ca.crt --state-dir /run/agent
wait_for_apiservers lb

empty_etcd() {
    step "cp-1 returns with an empty etcd. It is ready, but gets no client"
    quietly on cp-1 kubeadm reset phase remove-etcd-member
    stop_etcd cp-1
    within 60 lacks '^etcd$' on cp-1 ps -e -o comm=
    on cp-1 'rm -rf /var/lib/etcd/*'
    local curl="curl --silent --fail --max-time 10 --cacert /shared/ca.crt --cert /shared/admin.crt --key /shared/admin.key"
    within 120 lacks 10.88.0.11 kubectl get endpointslice kubernetes
    start_etcd cp-1
    within 180 on lb "curl --silent --fail --insecure https://10.88.0.11:6443/readyz"
    within 60 prints ^ready$ state_of worker-1 10.88.0.11:6443
    exits_with 22 on lb "$curl https://10.88.0.11:6443/api/v1/nodes/worker-1"
    on worker-1 systemctl restart prismesh-root
    for _ in {1..20}; do quietly on worker-1 "$curl https://10.88.0.10:6443/api/v1/nodes/worker-1"; done
    lacks 10.88.0.11 on worker-1 jq .listed /var/lib/prismesh-root/cluster.json
}

for pair in cp-3:cp-4 cp-2:cp-5 cp-1:cp-6; do
    old=${pair%:*} new=${pair#*:}
    step "$new replaces $old"
    start_machine "$new"
    join_node "$new"
    install_package "$new"
    follow "$new" install#enable-prismesh
    for machine in worker-1 lb; do within 120 ready_apiservers "$machine" 4; done
    on lb "sed -i 's/server $old .*/server $new $(address "$new"):6443/' /etc/haproxy/haproxy.cfg; systemctl restart haproxy"
    quietly kubectl config set-cluster kubernetes --server https://10.88.0.14:6443
    # Only the first node's etcd would found a new cluster.
    if [[ $old == cp-1 ]]; then empty_etcd; else follow "$old" control-plane-nodes#remove-a-node; fi
    stop_machine "$old"
    within 60 kubectl delete --ignore-not-found node "$old"
    each "worker-1 lb" wait_for_apiservers
done

step "The worker with gossip trusts the new apiservers, and so does the one that was off"
# trusts_new_apiservers MACHINE
trusts_new_apiservers() {
    within 180 prints '^10.88.0.14:6443 10.88.0.15:6443 10.88.0.16:6443$' \
        on "$1" "prismesh status --json | jq -r '[.upstreams[] | select(.state == \"ready\" and .eligible and .sources != [\"load_balancer\"]).endpoint] | sort | join(\" \")'"
    gets_verdict "$1" protected
}
start_machine worker-2
each "worker-1 worker-2" trusts_new_apiservers

step "The worker without UDP keeps the API, also without the load balancer, and names the addresses and the port"
unsigned='has signed.*10.88.0.14:6443, 10.88.0.15:6443, 10.88.0.16:6443.*allow-cidrs'
gets_verdict worker-3 unprotected "$unsigned"
kill_load_balancer
gets_verdict worker-3 degraded "$unsigned"
within 40 has_renewed_lease worker-3 "$EPOCHSECONDS"
on lb systemctl start haproxy
on worker-3 "echo 'allow-cidrs: [10.88.0.0/24]' >/etc/prismesh/config.yaml"
within 400 has_verdict worker-3 degraded 'without gossip.*open UDP port 7447'
within 30 lacks signed verdict_of worker-3
quietly on worker-3 prismesh enable
on worker-3 'rm /etc/prismesh/config.yaml; iptables --delete OUTPUT -p udp --dport 7447 -j DROP'
trusts_new_apiservers worker-3
[[ $(ready_since worker-1 worker-3) == "$since" ]]

step "The agent with only gossip restarts, and finds the new nodes without its seed"
live_peers() { on "$1" prismesh peers --json | jq -r '[.[] | select(.alive).name] | join(" ")'; }
on lb systemctl restart agent
within 30 prints '^cp-4 cp-5 cp-6$' live_peers lb
wait_for_apiservers lb
on lb systemctl stop agent
within 60 prints '^cp-5 cp-6 worker-1 worker-2 worker-3$' live_peers cp-4

step "The keys are rotated"
keys() { on "$1" prismesh status --json | jq -r '.keys | join(" ")'; }
before=$(keys worker-1)
follow cp-4 maintenance#rotate-the-gossip-keys
[[ $(keys worker-1) == "$(keys cp-4)" && $(keys worker-1) != *"$before"* ]]

step "The old nodes leave the view by themselves"
prints '^All right: .* nodes live' on cp-4 prismesh status --cluster --wait --nodes 6 --timeout 12m
