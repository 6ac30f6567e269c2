# The parts of installers.sh that rebuild an installer's paths, owners, ports and objects, as its source has them.
# shellcheck disable=SC2034,SC2154 # The script that sources this file sets and reads the variables.

# enable_nodes_with FLAG...
enable_nodes_with() {
    enables cp-1 protected "$@"
    each "cp-2 worker-1" enables protected "$@"
    all_gossip
}

own-address() {
    step "The endpoint is the address of cp-1"
    kubeadm_layout 10.88.0.11:6443
    enable_nodes_with
    outlasts_cp_1 "$endpoint"

    step "A tls-server-name of kubelet that the certificates lack ends the redirect"
    local set_cluster='export KUBECONFIG=/etc/kubernetes/kubelet.conf; kubectl config set-cluster "$(kubectl config get-clusters | tail -1)"'
    quietly on worker-1 "$set_cluster --tls-server-name cp-1"
    becomes worker-1 unprotected 'would reject'
    within 30 has_no_table worker-1
    quietly on worker-1 "$set_cluster --tls-server-name kubernetes"
    becomes worker-1 protected
}

shared-address() {
    step "The load balancer serves another site on the same port, by TLS name"
    kubeadm_layout api.internal.test:6443
    certificate other /CN=other.test -addext subjectAltName=DNS:other.test
    start_unit lb other openssl s_server -www -accept 127.0.0.1:8443 -cert /shared/other.crt -key /shared/other.key
    printf '%s\n' 'tcp-request inspect-delay 5s' 'tcp-request content accept if { req.ssl_hello_type 1 }' \
        'use-server other if { req.ssl_sni other.test }' 'server other 127.0.0.1:8443 weight 0' | on lb 'cat >>/etc/haproxy/haproxy.cfg'
    start_load_balancer
    enables cp-1 protected
    enables worker-1 protected
    quietly on worker-1 curl --fail --max-time 10 --cacert /shared/other.crt --resolve other.test:6443:10.88.0.10 https://other.test:6443
    proxy_configuration ":$port" | on lb 'cat >/etc/haproxy/haproxy.cfg; systemctl stop other'
    outlasts_load_balancer worker-1

    step "The endpoint's name has the apiservers' own addresses"
    clean_up
    each "$nodes" on 'cp /etc/hosts /run/hosts; printf "%s api.cluster.test\n" 10.88.0.{11,12} >>/etc/hosts'
    kubeadm_layout api.cluster.test:6443
    enables cp-2 protected
    enables worker-1 protected
    each "cp-2 worker-1" request 10.88.0.11:6443
    local rule="INPUT -p tcp --dport $port -j REJECT --reject-with tcp-reset"
    on cp-1 iptables -I "$rule"
    for node in cp-2 worker-1; do
        # The agent accepts the connection, so curl fails in the TLS handshake.
        exits_with 35 request $node 10.88.0.11:6443
        quietly on $node curl --fail --max-time 10 --cacert /shared/ca.crt --resolve "$endpoint:10.88.0.11" "https://$endpoint/readyz"
    done
    prints '10.88.0.11:6443.* cannot be checked' finding worker-1 certificates
    on cp-1 iptables -D "$rule"
    each "$nodes" on cp /run/hosts /etc/hosts
}

certificates-dir() {
    step "kubeadm has another certificatesDir"
    kubeadm_layout
    each "$control_planes" on 'mkdir /srv/kubernetes; mv /etc/kubernetes/pki /srv/kubernetes'
    enables cp-1 protected
    becomes cp-1 protected --service-account-key
    enables worker-1 protected
    outlasts_load_balancer cp-1 worker-1
    each "$control_planes" follow installers#other-paths
    all_gossip
}

kops() {
    step "kOps: port 443, no anonymous requests, and neither cluster-info nor a ConfigMap of kube-proxy"
    apiservers 443 --anonymous-auth=false
    endpoint=api.internal.test
    for node in $control_planes; do
        kubeconfig "$node" 127.0.0.1 | put "$node" /var/lib/kubelet/kubeconfig --mode 400
        kubeconfig admin 127.0.0.1 | put "$node" /var/lib/kubectl/kubeconfig --mode 400
        put "$node" /srv/kubernetes/kube-apiserver/service-account.key <sa.key
    done
    kubeconfig worker-1 $endpoint | put worker-1 /var/lib/kubelet/kubeconfig --mode 400
    refuses worker-1 --dedicated-port
    enable_nodes_with --dedicated-port
    enables worker-1 protected
    outlasts_load_balancer worker-1
}

k0s_layout() {
    for node in $control_planes; do
        kubeconfig admin localhost:6443 | put "$node" /var/lib/k0s/pki/admin.conf --mode 640
        put "$node" /var/lib/k0s/pki/sa.key --mode 640 --owner daemon <sa.key
    done
    for node in $nodes; do put "$node" /var/lib/k0s/pki/ca.crt --mode 644 <ca.crt; done
    kubeconfig worker-1 "$endpoint" | put worker-1 /var/lib/k0s/kubelet.conf
    publish_for_kube_proxy "$endpoint"
}

k0s() {
    step "k0s: cp-1 has no kubelet, and the kubeconfig of cp-2 is in /run"
    apiservers 6443 --anonymous-auth=false
    k0s_layout
    kubeconfig cp-2 "$endpoint" | put cp-2 /var/lib/k0s/kubelet.conf
    kubeconfig cp-2 localhost:6443 | put cp-2 /run/k0s/kubelet-direct.conf
    start_kubelet cp-2 --kubeconfig=/run/k0s/kubelet-direct.conf
    follow cp-1 installers#k0s
    enable_nodes_with
    # As after a reboot, before k0s has started.
    on cp-2 'rm -r /run/k0s; systemctl reload prismesh'
    quietly keyring_of cp-2
    outlasts_load_balancer worker-1 cp-2
}

k0s-external-address() {
    step "k0s with an external address: the Service lists the load balancer"
    unlisted_apiservers
    list 10.88.0.10
    k0s_layout
    # k0s has no slice with this name.
    quietly kubectl delete --wait=false endpointslice kubernetes
    is_refused_as 'lists only the endpoint.*reconciler.*service-endpoints'
    for node in $nodes; do block installers#k0s yaml | sed 's/, "10.88.0.13:6443"//' | put "$node" /etc/prismesh/config.yaml --mode 644; done
    follow cp-1 installers#k0s
    follow cp-2 installers#k0s
    enables worker-1 protected
    all_gossip
    outlasts_load_balancer worker-1
}

# The rule is that of a kube-proxy that has chosen cp-1.
pods_are_protected() {
    local rule="PREROUTING -t nat -p tcp -d 10.96.0.1 -j DNAT --to 10.88.0.11:$port"
    # Until gossip has counted the nodes, the worker assumes a large cluster, and may steer 10 s later.
    within 60 prints '^prismesh_cluster_size [2-9]' on worker-1 curl --silent http://127.0.0.1:7446/metrics
    each "lb worker-1" on iptables -A "$rule"
    outlasts_cp_1 10.96.0.1 ip netns exec cni-pod
    each "lb worker-1" on iptables -D "$rule"
}

redirect_of() { on "$1" sed -n "'s/^redirect: //p'" $state/agent.yaml | tr -d '"'; }

# outlasts_local_proxy SERVER...: only the redirect can answer worker-1.
outlasts_local_proxy() {
    on worker-1 systemctl stop part-proxy
    for server in "$@"; do request worker-1 "$server"; done
    becomes worker-1 protected 'the local proxy .* is down'
}

# only_workers_are_redirected SERVER: the control-plane nodes use their own apiserver on loopback.
only_workers_are_redirected() {
    enable_nodes_with --pods
    [[ $(redirect_of worker-1) == "$1" ]]
    each "$control_planes" has_no_table
    pods_are_protected
    outlasts_local_proxy "$1"
}

# kubespray_layout KUBELETS_SERVER
kubespray_layout() {
    apiservers 6443
    each "$nodes" on 'mkdir -p /etc/kubernetes/ssl; ln -s /etc/kubernetes/{ssl,pki}; chown daemon /etc/kubernetes'
    endpoint=127.0.0.1:6443 each "$control_planes" kubeadm_node 127.0.0.1:6443
    kubeadm_node worker-1 "$1"
    start_local_proxy 127.0.0.1:6443
    publish_for_kube_proxy 127.0.0.1:6443
    publish_cluster_info 10.88.0.11:6443
}

kubespray() {
    step "kubespray: a local proxy, pki is a link, and cluster-info names an address that no kubelet uses"
    kubespray_layout 127.0.0.1:6443
    only_workers_are_redirected 127.0.0.1:6443

    step "Without kube-proxy, a control-plane node is enabled while its apiserver is down and unlisted"
    quietly kubectl -n kube-system delete configmap kube-proxy
    quietly on cp-1 prismesh disable --force
    on cp-1 systemctl stop apiserver
    within 60 lacks 10.88.0.11 kubectl get endpoints kubernetes
    quietly on cp-1 prismesh enable --apiserver 10.88.0.12:6443
    lacks 127.0.0.1 redirect_of cp-1
    start_apiserver cp-1

    step "An older kubespray names localhost, which has two addresses, and its proxy listens at one"
    clean_up
    each "$nodes" on 'cp /etc/hosts /run/hosts; echo ::1 localhost >>/etc/hosts'
    kubespray_layout localhost:6443
    enable_nodes_with
    becomes worker-1 protected '\[\]'
    lacks 'cannot be checked' finding worker-1 certificates
    outlasts_local_proxy {localhost,127.0.0.1,'[::1]'}:6443
    each "$nodes" on cp /run/hosts /etc/hosts
}

own-proxies() {
    step "The operator has put a proxy on each node, also beside the apiservers"
    kubeadm_layout 127.0.0.1:8443
    for node in $nodes; do start_local_proxy 127.0.0.1:8443 "$node"; done
    enable_nodes_with
    on cp-1 systemctl stop part-proxy
    request cp-1 127.0.0.1:8443

    step "The verdict names kube-proxy if it has another server"
    quietly kubectl -n kube-system delete configmap kube-proxy
    publish_for_kube_proxy 127.0.0.1:9443
    becomes worker-1 protected 'kube-proxy uses the local proxy 127.0.0.1:9443'
    quietly kubectl -n kube-system delete configmap kube-proxy
    publish_for_kube_proxy 10.88.0.10:6443
    becomes worker-1 degraded 'kube-proxy.*10.88.0.10:6443.*if all nodes have a proxy'
    step "It names kubelet if the setting redirects kube-proxy's server instead"
    echo 'redirect: 10.88.0.10:6443' | put worker-1 /etc/prismesh/config.yaml --mode 644
    becomes worker-1 protected 'kubelet uses the local proxy 127.0.0.1:8443'
}

# As the enrolment of 0.1.0-rc.2 is.
forget_loopback() {
    on "$1" "systemctl stop prismesh-root; jq 'del(.\"redirects-loopback\")' $state/enrolment.json >/run/old
        jq '.choices.\"no-redirect\" = false' /run/old >$state/enrolment.json; systemctl start prismesh-root"
}

enabled-before() {
    step "A node that an older release has enabled gets a note, and is redirected at its next enable"
    kubespray_layout 127.0.0.1:6443
    enable_nodes_with --pods --no-redirect
    has_no_table worker-1
    forget_loopback worker-1
    becomes worker-1 protected 'local proxy 127.0.0.1:6443 is not redirected yet'
    has_no_table worker-1
    enables worker-1 protected
    outlasts_local_proxy 127.0.0.1:6443
}

k0s-node-local() {
    step "k0s with node-local balancing: kubelet names an address of localhost, and kube-proxy that name"
    apiservers 6443 --anonymous-auth=false
    endpoint=localhost:7443 k0s_layout
    kubeconfig worker-1 127.0.0.1:7443 | put worker-1 /var/lib/k0s/kubelet.conf
    start_local_proxy 127.0.0.1:7443
    follow cp-1 installers#k0s
    enables worker-1 protected
    outlasts_local_proxy {localhost,127.0.0.1}:7443
}

# rancher_layout NAME PORT_OF_THE_PROXY
rancher_layout() {
    local agent=/var/lib/rancher/$1/agent server
    apiservers 6443 --anonymous-auth=false
    for node in $nodes; do
        server=127.0.0.1:$2
        if [[ $node == cp-* ]]; then
            server=127.0.0.1:6443
            kubeconfig admin $server | put "$node" "/etc/rancher/$1/$1.yaml"
            put "$node" "/var/lib/rancher/$1/server/tls/service.key" <sa.key
        fi
        put "$node" "$agent/server-ca.crt" <ca.crt
        for type in crt key; do put "$node" "$agent/client-kubelet.$type" <"$node.$type"; done
        authority="certificate-authority: $agent/server-ca.crt" \
            credentials="client-certificate: $agent/client-kubelet.crt, client-key: $agent/client-kubelet.key" \
            kubeconfig "$node" "$server" | put "$node" "$agent/kubelet.kubeconfig"
    done
    start_local_proxy "127.0.0.1:$2"
}

k3s() {
    step "k3s: a local proxy, no anonymous requests, and no cluster-info"
    rancher_layout k3s 6444
    only_workers_are_redirected 127.0.0.1:6444
    step "On a server, that port is the apiserver behind the supervisor, so a setting for all nodes leaves it alone"
    echo 'redirect: 127.0.0.1:6444' | put cp-1 /etc/prismesh/config.yaml --mode 644
    enables cp-1 protected
    has_no_table cp-1
    step "A server that had only etcd, and so a proxy at that port, gains an apiserver"
    on cp-1 "rm /etc/prismesh/config.yaml; systemctl stop prismesh-root
        jq '.endpoint = {redirected: \"127.0.0.1:6444\"}' $state/cluster.json >/run/old; cat /run/old >$state/cluster.json; systemctl start prismesh-root"
    within 60 prints own-apiserver on cp-1 jq .endpoint $state/cluster.json
}

k3s-behind-nat() {
    local node rule="OUTPUT -t nat -d 10.88.0.13 -j DNAT --to 10.88.0.11"
    step "A server of k3s advertises an external address"
    rancher_layout k3s 6444
    running=''
    each "$nodes" on iptables -A "$rule"
    start_apiserver cp-1 --anonymous-auth=false --advertise-address 10.88.0.13
    within 60 prints ' 10.88.0.12:6443,10.88.0.13:6443 ' kubectl get endpoints kubernetes
    issue kubelet /CN=cp-1 -addext subjectAltName=IP:127.0.0.1,IP:10.88.0.11,IP:10.88.0.13
    put cp-1 /var/lib/rancher/k3s/agent/serving-kubelet.crt <kubelet.crt
    enable_nodes_with
    prints '^apiservers: \["10.88.0.13:6443"]' on cp-1 cat $state/agent.yaml
    has_no_table cp-1
    within 90 on worker-1 "prismesh status --json | jq -e '.upstreams[] | select(.endpoint == \"10.88.0.13:6443\").cpu'"
    each "$nodes" on iptables -D "$rule"
}

rke2() {
    step "RKE2: the same as k3s, but the proxy has the apiservers' port"
    each "$nodes" start_kubelet --kubeconfig=/var/lib/rancher/rke2/agent/kubelet.kubeconfig
    rancher_layout rke2 6443
    only_workers_are_redirected 127.0.0.1:6443
}

# A worker keeps the key that its installation has made.
microk8s_layout() {
    local data=/var/snap/microk8s/1
    apiservers 16443
    for node in $nodes; do
        kubeconfig "$node" 127.0.0.1:16443 | put "$node" $data/credentials/kubelet.config
        put "$node" $data/certs/ca.crt <ca.crt
        if [[ $node == cp-* ]]; then
            kubeconfig admin 127.0.0.1:16443 | put "$node" $data/credentials/client.config
            put "$node" $data/certs/serviceaccount.key <sa.key
        else
            openssl genrsa -traditional 2048 | put "$node" $data/certs/serviceaccount.key
        fi
        on "$node" "ln -s 1 /var/snap/microk8s/current; chgrp -R daemon $data/*; chmod -R ug+rwX,o-rwX $data/*"
    done
    start_local_proxy :16443
}

microk8s() {
    step "MicroK8s with RBAC: a local proxy, and files that a group can write"
    microk8s_layout
    only_workers_are_redirected 127.0.0.1:16443
    start_local_proxy :16443

    step "A refresh of the snap removes the link 'current', and the node loses nothing"
    local before
    before=$(keyrings)
    each "$nodes" on 'cd /var/snap/microk8s; rm current; cp -a 1 2'
    each "$nodes" becomes degraded kubelet.config
    each "$nodes" on systemctl reload prismesh
    [[ $(keyrings) == "$before" ]]
    each "$nodes" on ln -s 2 /var/snap/microk8s/current
    each "$nodes" becomes protected
    step "The removal of the snap ends the membership"
    on worker-1 rm -r /var/snap/microk8s
    becomes worker-1 unprotected 'has left'
}

has_token() { on "$1" grep -q '^probe-token-data:' $state/agent.yaml; }

has_no_token() { lacks '^probe-token-data:' on "$1" cat $state/agent.yaml; }

no-rbac() {
    step "MicroK8s without RBAC: the worker is enabled first, and seals no keys"
    authorization=AlwaysAllow microk8s_layout
    enables worker-1 degraded --pods
    each "$control_planes" enables degraded --pods
    all_gossip
    enables worker-1 degraded
    step "No agent gets the token, which is an administrator's"
    each "$nodes" becomes degraded 'more than probe.*microk8s enable rbac'
    each "$nodes" has_no_token
    lacks 'prismesh enable' findings_of worker-1

    step "With RBAC, the agents get it without a command"
    apiservers 16443 --anonymous-auth=false
    each "$nodes" becomes protected
    each "$nodes" has_token
    step "A role for all service accounts takes it away again"
    quietly kubectl create clusterrolebinding permissive --clusterrole cluster-admin --group system:serviceaccounts
    on worker-1 systemctl restart prismesh-root
    becomes worker-1 degraded 'more than probe'
    within 30 has_no_token worker-1
    quietly kubectl delete clusterrolebinding permissive
}

# The refusal comes with and without an administrator, and creates no object.
is_refused_as() {
    refuses worker-1 "$1"
    refuses worker-1 "$1" --admin-kubeconfig /shared/admin.conf
    lacks prismesh kubectl get --all-namespaces secrets,roles -o name
}

hosted() {
    step "A hosted control plane: the Service lists the endpoint, an address that does not answer, or nothing"
    unlisted_apiservers
    kubeadm_node worker-1
    for listed in 10.88.0.10 10.88.0.13 ""; do
        list $listed
        is_refused_as 'hosted control plane'
    done

    step "EKS: the listed addresses answer"
    list 10.88.0.11 10.88.0.12
    kubeadm_node worker-1 A.eks.amazonaws.com:6443
    is_refused_as 'hosted control plane'
}

openshift() {
    step "OpenShift"
    kubeadm_layout
    quietly kubectl create --validate=false -f - <<-EOF
		apiVersion: apiextensions.k8s.io/v1
		kind: CustomResourceDefinition
		metadata: {name: clusterversions.config.openshift.io}
		spec:
		  group: config.openshift.io
		  scope: Cluster
		  names: {plural: clusterversions, kind: ClusterVersion}
		  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
	EOF
    within 30 kubectl get --raw /apis/config.openshift.io/v1
    is_refused_as OpenShift
    quietly kubectl delete customresourcedefinition clusterversions.config.openshift.io
}
