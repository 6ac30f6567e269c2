# ipv6 only|dual [package|chart]: a cluster without IPv4, or a dual-stack one whose first family is IPv4.
#
# The machine 10.88.0.N has the address fd99::N, with N in hexadecimal. The pods need only the API, so they are not connected.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

stack=${1-only}
installation=${2-package}
control_planes="cp-1 cp-2"
workers=worker-1
protected="$control_planes $workers"
leaders_per_node=4

number_of() { address "$1" | cut -d. -f4; }

ipv6_of() { printf 'fd99::%x\n' "$(number_of "$1")"; }

if [[ $stack == only ]]; then
    first_address_of() { ipv6_of "$1"; }
    endpoint='[fd99::a]:6443' pods=fd44::/56 services=fd96::/112
else
    first_address_of() { address "$1"; }
    endpoint=10.88.0.10:6443 pods=10.244.0.0/16,fd44::/56 services=10.96.0.0/12,fd96::/112
fi

start_with_ipv6() {
    local number ranges
    number=$(number_of "$1")
    start_machine "$1"
    on "$1" "ip address add $(ipv6_of "$1")/64 dev emulated0 nodad; ip -6 route add default via fd99::1
        ip6tables -t nat -A POSTROUTING -s fd44::/16 -o emulated0 -j MASQUERADE"
    ranges="[{subnet: \"fd44:0:0:$number::/64\"}]"
    if [[ $stack == only ]]; then
        on "$1" 'ip -4 address flush dev emulated0; sed -i /^10.88/d /etc/hosts'
    else
        on "$1" iptables -t nat -A POSTROUTING -s 10.244.0.0/16 -o emulated0 -j MASQUERADE
        ranges="[{subnet: \"10.244.$number.0/24\"}], $ranges"
    fi
    jq --null-input "{cniVersion: \"1.0.0\", name: \"pods\", plugins: [{type: \"ptp\", ipam: {type: \"host-local\", dataDir: \"/run/cni\",
        ranges: [$ranges], routes: [[$ranges][][].subnet | {dst: (if test(\":\") then \"::/0\" else \"0.0.0.0/0\" end)}]}}]}" |
        on "$1" 'cat >/etc/cni/net.d/10-pods.conflist'
    # kubelet reads the last flag of each name, and kubeadm rewrites only its own file.
    on "$1" "sed -i 's/\$KUBELET_KUBEADM_ARGS/& --node-ip=$([[ $stack == only ]] || echo "$(address "$1"),")$(ipv6_of "$1")/' \
        /etc/systemd/system/kubelet.service; systemctl daemon-reload"
}

# The script's own kubectl, and the registry, are on the router's machine.
ip address add fd99::1/64 dev emulated0 nodad

step "kubeadm $version creates a cluster with the pods $pods"
each "lb $protected" start_with_ipv6
start_haproxy lb 6443
if [[ $stack == only ]]; then
    on lb "sed -i 's/bind :/bind :::/; s/10.88.0.11/fd99::b/; s/10.88.0.12/fd99::c/; /cp-3/d' /etc/haproxy/haproxy.cfg; systemctl restart haproxy"
fi
quietly on cp-1 kubeadm init --kubernetes-version "$version" --control-plane-endpoint "'$endpoint'" --pod-network-cidr $pods \
    --service-cidr $services --apiserver-advertise-address "$(first_address_of cp-1)"
become_admin
quietly kubectl config set-cluster kubernetes --server 'https://[fd99::b]:6443' --tls-server-name kubernetes
for node in cp-2 worker-1; do join_node $node; done
within 120 all_ready
prints 'fd99::15' kubectl get node worker-1 -o 'jsonpath={.status.addresses}'

if [[ $installation == chart ]]; then
    step "helm install, with pods=true"
    prepare_for_containers "$protected"
    each "$protected" on "sed -i 's/^10.88.0.1 /fd99::1 /' /etc/hosts"
    quietly on cp-1 helm install prismesh oci://registry.example.com/charts/prismesh --devel --namespace kube-system --wait \
        --set "pods=true,ipFamily=$([[ $stack == only ]] && echo IPv6 || echo IPv4)"
else
    package
fi

recover() {
    quietly on cp-1 prismesh status --cluster --wait --nodes 3
    within 120 on worker-1 "prismesh status --json | jq -e 'all(.upstreams[]; .state == \"ready\" and .eligible)'"
    within 120 all_lead worker-1
}

quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
start_leaders worker-1
prints 'fd44:0:0:21:' kubectl get pod leader-worker-1-1 -o 'jsonpath={.status.podIPs}'
recover
each "$protected" gets_verdict protected
within 60 covers_all_pods worker-1
within 120 is_redirected worker-1 kubelet
within 120 is_redirected worker-1 kube-proxy

hang
if [[ $installation == package ]]; then
    step "The drill of an apiserver passes"
    prints '^passed: ' output_of worker-1 install#drill-a-failed-apiserver
fi

step "The load balancer dies, and the worker renews its lease"
kill_load_balancer
within 30 prints '^down$' state_of worker-1 "$endpoint"
within 30 has_renewed_lease worker-1 "$EPOCHSECONDS"
prints '^0$' lost_leases worker-1
