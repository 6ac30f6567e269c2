# The parts of installers.sh about clusters that have a history, and about the worst hour.
# shellcheck disable=SC2034,SC2154 # The script that sources this file sets and reads the variables.

# serve MACHINE NAMES [EXTENSION]: restarts this apiserver with a certificate of its own.
serve() {
    certificate "serving-$1" /CN=kube-apiserver -CA ca.crt -CAkey ca.key -addext "subjectAltName=$2" -addext "${3-basicConstraints=CA:false}"
    start_apiserver "$1" "--tls-cert-file=/shared/serving-$1.crt" "--tls-private-key-file=/shared/serving-$1.key"
}

# serve_all NAMES [EXTENSION]: each certificate also covers its own apiserver's address. The next part restarts the apiservers.
serve_all() {
    running=''
    for node in $control_planes; do serve "$node" "IP:$(address "$node"),$1" "${@:2}"; done
}

remedy_of() { on "$1" prismesh status --json | jq -r --arg text "$2" '.verdict.findings[] | select(tostring | contains($text)) | .remedy'; }

late-load-balancer() {
    step "The load balancer came later, and the ConfigMaps still name cp-1"
    apiservers 6443
    serve_all IP:10.88.0.10,IP:10.96.0.1,DNS:kubernetes,DNS:kubernetes.default.svc
    each "$nodes" kubeadm_node
    publish_for_kube_proxy 10.88.0.11:6443
    publish_cluster_info 10.88.0.11:6443
    enables cp-1 degraded
    each "cp-2 worker-1" enables degraded
    each "cp-2 worker-1" becomes degraded "kube-proxy.*10.88.0.11:6443"
    outlasts_load_balancer worker-1
    step "cp-2 is also enabled after cp-1 has left the list"
    quietly on cp-2 prismesh disable --force
    on cp-1 systemctl stop apiserver
    within 60 lacks 10.88.0.11 kubectl get endpoints kubernetes
    enables cp-2 degraded
    lacks 'kubectl replace' remedy_of cp-2 kube-proxy
    start_apiserver cp-1 --tls-cert-file=/shared/serving-cp-1.crt --tls-private-key-file=/shared/serving-cp-1.key
    step "The printed command mends it"
    # There is no DaemonSet to restart.
    quietly eval "$(remedy_of worker-1 kube-proxy | sed 's/^run `//; s/ && .*//')"
    each "$nodes" becomes protected
    outlasts_load_balancer $nodes
}

other-names() {
    step "The certificates lack kubernetes and kubernetes.default.svc"
    kubeadm_layout
    serve_all IP:10.88.0.10
    enable_nodes_with
    outlasts_load_balancer $nodes

    step "A certificate with CA:TRUE gets its cause and its remedy"
    clean_up
    serve_all IP:10.88.0.10 basicConstraints=CA:true
    kubeadm_node worker-1
    request worker-1 "$endpoint"
    refuses worker-1 'CA:TRUE.*CA:FALSE'
}

loopback-name() {
    step "Control-plane nodes give the endpoint's name the address 127.0.0.1"
    each "$control_planes" on 'cp /etc/hosts /run/hosts; sed /api.internal.test/s/10.88.0.10/127.0.0.1/ /run/hosts >/etc/hosts'
    kubeadm_layout api.internal.test:6443
    each "$control_planes" kubeadm_node "$endpoint"
    enable_nodes_with
    outlasts_load_balancer $nodes
    each "$control_planes" on cp /run/hosts /etc/hosts
}

vagrant() {
    step "All machines have 10.0.2.15, and cp-2 advertises it"
    kubeadm_layout
    each "$nodes" on 'ip link add nat up type veth peer nat-peer; ip address add 10.0.2.15/24 dev nat'
    running=''
    start_apiserver cp-2 --advertise-address 10.0.2.15
    within 60 prints '10.0.2.15:6443,10.88.0.11:6443$' kubectl get endpoints kubernetes -o 'jsonpath={range .subsets[0].addresses[*]}{","}{.ip}:6443{end}'
    enable_nodes_with
    each "cp-1 worker-1" becomes protected '10.0.2.15.*--advertise-address'
    lacks 'sa.key|service-account' findings_of worker-1
    lacks '^apiservers:' on worker-1 cat $state/agent.yaml
    prints '^apiservers: \["10.88.0.11:6443"]' on cp-1 cat $state/agent.yaml
    outlasts_load_balancer worker-1
    each "$nodes" on ip link delete nat
}

# join_old_subnet MACHINE: gives the machine its address in 10.90.0.0/24.
join_old_subnet() {
    on "$1" "ip link add old up type vxlan id 90 dstport 4790; ip address add $(address "$1" | sed s/88/90/)/24 dev old
        for host in 10 11 12 21; do bridge fdb append 00:00:00:00:00:00 dev old dst 10.88.0.\$host; done"
}

# move_cluster COMMAND...: enables the nodes in the old subnet, and starts them in the usual one. The command corrects the ConfigMaps.
move_cluster() {
    local node old
    apiservers 6443
    running=''
    each "$nodes" on rm -f /var/lib/prismesh/learnt.json
    each "lb $nodes" join_old_subnet
    certificate old /CN=kube-apiserver -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:false \
        -addext "subjectAltName=$(printf 'IP:%s,' 10.{88,90}.0.{11,12} 10.90.0.10)DNS:kubernetes,DNS:kubernetes.default.svc"
    endpoint=10.90.0.10:6443
    for node in $control_planes; do
        old=$(address "$node" | sed s/88/90/)
        start_apiserver "$node" --advertise-address "$old" --tls-cert-file=/shared/old.crt --tls-private-key-file=/shared/old.key
        kubeadm_node "$node" "$old:6443"
    done
    kubeadm_node worker-1
    publish_for_kube_proxy $endpoint
    publish_cluster_info $endpoint
    within 60 prints ' 10.90.0.11:6443,10.90.0.12:6443 ' kubectl get endpoints kubernetes
    enable_nodes_with

    each "$nodes" on systemctl stop prismesh.socket prismesh prismesh-root
    each "lb $nodes" on ip link delete old
    apiservers 6443
    within 60 lacks 10.90 kubectl get endpoints kubernetes
    each "$nodes" kubeadm_node
    quietly kubectl -n kube-system delete configmap kube-proxy
    "$@"
    each "$nodes" on systemctl start prismesh
}

other-subnet() {
    step "All machines and the load balancer start in another subnet"
    move_cluster publish_for_kube_proxy 10.88.0.10:6443
    each "$nodes" becomes protected
    outlasts_load_balancer $nodes

    step "Without kube-proxy, only cluster-info names the load balancer, and nobody has corrected it"
    clean_up
    move_cluster true
    becomes worker-1 protected
    outlasts_load_balancer worker-1
}

tunnel() {
    local node began
    step "The apiservers advertise addresses inside a tunnel, and the load balancer is outside it"
    kubeadm_layout
    running=''
    each "$nodes" join_old_subnet
    for node in $control_planes; do start_apiserver "$node" --advertise-address "$(address "$node" | sed s/88/90/)"; done
    within 60 prints ' 10.90.0.11:6443,10.90.0.12:6443 ' kubectl get endpoints kubernetes
    enable_nodes_with
    start_unit worker-1 part-watch curl --silent --http1.1 --no-buffer --output /run/watched --cacert /shared/ca.crt \
        --cert /shared/admin.crt --key /shared/admin.key "'https://$endpoint/api/v1/namespaces?watch=1'"
    within 30 on worker-1 test -s /run/watched
    on worker-1 iptables -I INPUT -i old -j DROP
    began=$SECONDS
    within 40 exits_with '3|4' on worker-1 systemctl is-active part-watch
    echo "        the worker's tunnel is silent, and its watch over HTTP/1.1 was reset after $((SECONDS - began)) s"
    request worker-1 "$endpoint"
    on worker-1 iptables -D INPUT -i old -j DROP
    each "$nodes" on ip link delete old
}

silent-name-server() {
    step "The first name server is silent, and there are five search domains"
    kubeadm_layout api.cluster.test:6443
    serve_name 10.88.0.10
    on cp-1 iptables -I INPUT -p udp --dport 53 -j DROP
    printf '%s\n' nameserver\ 10.88.0.{11,10} 'options timeout:1 ndots:5' "search $(echo {a..e}.test)" | on worker-1 'cat >/etc/resolv.conf'
    enable_worker_alone
    kill_load_balancer
    quietly on worker-1 kubectl --kubeconfig /etc/kubernetes/kubelet.conf --request-timeout 30s get --raw /version
    endpoint=10.88.0.10:6443 start_load_balancer
    on worker-1 ': >/etc/resolv.conf'
    on cp-1 iptables -D INPUT -p udp --dport 53 -j DROP
    on lb systemctl stop name-server
}

# dead_webhook POLICY: each write waits 10 s for a webhook that does not answer.
dead_webhook() {
    quietly kubectl apply --server-side -f - <<-EOF
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingWebhookConfiguration
		metadata: {name: dead}
		webhooks:
		  - name: dead.example.com
		    clientConfig: {url: "https://10.88.0.10:8443"}
		    rules: [{apiGroups: ["", rbac.authorization.k8s.io, authentication.k8s.io, authorization.k8s.io], apiVersions: ["*"], operations: ["*"],
		      resources: [secrets, serviceaccounts, roles, rolebindings, selfsubjectreviews, selfsubjectaccessreviews]}]
		    admissionReviewVersions: [v1]
		    sideEffects: None
		    failurePolicy: $1
	EOF
}

dead-webhooks() {
    local rule="INPUT -p tcp --dport 8443 -j DROP"
    step "Nodes are enabled while the load balancer and the admission webhooks are dead"
    kubeadm_layout
    enables cp-1 protected
    on lb iptables -I "$rule"
    dead_webhook Fail
    within 60 fails_with webhook kubectl create secret generic test --dry-run=server
    kill_load_balancer
    each "$nodes" enables protected --apiserver 10.88.0.11:6443
    all_gossip
    each "$nodes" request "$endpoint"
    start_load_balancer

    step "The first enable outwaits a webhook that fails open"
    quietly kubectl delete validatingwebhookconfiguration dead
    within 60 kubectl create secret generic test --dry-run=server
    clean_up
    kubeadm_layout
    dead_webhook Ignore
    enables cp-1 protected
    quietly kubectl delete validatingwebhookconfiguration dead
    enables worker-1 protected
    on lb iptables -D "$rule"
}

careful-disable() {
    step "disable asks the load balancer itself while the agent is frozen"
    kubeadm_layout
    enable_worker_alone
    kill_load_balancer
    # The watchdog would replace the agent.
    on worker-1 'mkdir /run/systemd/system/prismesh.service.d; printf "[Service]\nWatchdogSec=0\n" >/run/systemd/system/prismesh.service.d/test.conf
        systemctl daemon-reload; systemctl restart prismesh; systemctl kill --signal STOP prismesh'
    fails_with 'load balancer .* does not work' unwrapped on worker-1 'set -o pipefail; prismesh disable'
    on worker-1 'systemctl kill --signal CONT prismesh; rm -r /run/systemd/system/prismesh.service.d; systemctl daemon-reload'
    within 60 request worker-1 "$endpoint"
    start_load_balancer

    step "A failure of systemctl deletes nothing"
    printf '#!/bin/sh\necho Connection timed out >&2\nexit 1\n' | put worker-1 /run/broken/systemctl --mode 755
    fails_with 'Connection timed out' on worker-1 'PATH=/run/broken:$PATH prismesh disable --force'
    on worker-1 test -e $state/agent.yaml
    becomes worker-1 protected
}
