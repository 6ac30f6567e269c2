# The control plane of installers.sh, and the pieces from which its parts build a layout.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

# certificate NAME SUBJECT ARGUMENT...
certificate() {
    quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout "$1.key" -out "$1.crt" -subj "$2" "${@:3}"
}

issue() { certificate "$@" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:false; }

start_cluster() {
    step "etcd and the machines start"
    certificate ca /CN=kubernetes
    quietly openssl genrsa -traditional -out sa.key 2048
    issue admin /O=system:masters/CN=admin
    for node in $nodes; do issue "$node" "/O=system:nodes/CN=system:node:$node"; done
    issue apiserver /CN=kube-apiserver \
        -addext "subjectAltName=$(printf 'IP:%s,' 10.88.0.{10,11,12,13} 10.96.0.1 127.0.0.1 ::1)DNS:kubernetes,DNS:kubernetes.default.svc,DNS:localhost,$(printf 'DNS:%s,' api.{internal,cluster}.test)DNS:a.eks.amazonaws.com"
    echo 'kubelet-token,system:node:worker-1,1,system:nodes' >tokens.csv
    each "lb $nodes" start_machine
    each "$nodes" install_package
    each "lb $nodes" on 'echo 10.88.0.10 api.internal.test a.eks.amazonaws.com >>/etc/hosts'
    each "lb worker-1" create_pod
    start_unit lb etcd etcd --data-dir /run/etcd --{listen,advertise}-client-urls=http://10.88.0.10:2379
}

# start_unit MACHINE NAME COMMAND...: replaces the unit with this name.
start_unit() { on "$1" "systemctl stop '$2.*'; systemd-run --quiet --collect --property={KillSignal=KILL,TimeoutStopSec=1} --unit $2 ${*:3}"; }

# A network namespace that the machine routes for.
create_pod() {
    on "$1" 'ip netns add cni-pod
        ip link add veth0 up type veth peer eth0 netns cni-pod
        ip address add 10.244.0.1/24 dev veth0
        ip -netns cni-pod address add 10.244.0.2/24 dev eth0
        ip -netns cni-pod link set eth0 up
        ip -netns cni-pod route add default via 10.244.0.1
        iptables -t nat -A POSTROUTING -s 10.244.0.2 -j MASQUERADE'
}

# apiservers PORT FLAG...: restarts the apiservers and the load balancer, unless they run with these arguments.
# The variable `authorization` can replace their mode of authorization.
apiservers() {
    port=$1 endpoint=10.88.0.10:$1
    [[ ${running-} != "$* ${authorization-}" ]] || return 0
    running="$* ${authorization-}"
    kubeconfig admin "10.88.0.12:$port" >admin.conf
    each "$control_planes" start_apiserver "${@:2}"
    start_unit lb tokens kube-controller-manager --kubeconfig /shared/admin.conf --controllers serviceaccount-token-controller \
        --service-account-private-key-file /shared/sa.key --leader-elect=false --secure-port 0
    proxy_configuration ":$port" | on lb 'cat >/etc/haproxy/haproxy.cfg'
    start_load_balancer
    [[ $* != *reconciler* ]] || return 0
    # Apiservers do not always correct the port of an existing list.
    quietly kubectl delete --wait=false --ignore-not-found endpoints kubernetes
    within 60 prints "10.88.0.11:$port,10.88.0.12:$port" kubectl get endpoints kubernetes
}

start_apiserver() {
    start_unit "$1" apiserver kube-apiserver --etcd-servers http://10.88.0.10:2379 --advertise-address "$(address "$1")" --secure-port "$port" \
        --tls-cert-file /shared/apiserver.crt --tls-private-key-file /shared/apiserver.key --client-ca-file /shared/ca.crt \
        --service-account-{,signing-}key-file=/shared/sa.key --service-account-issuer https://kubernetes.default.svc \
        --service-cluster-ip-range 10.96.0.0/16 --authorization-mode "${authorization-Node,RBAC}" --enable-admission-plugins NodeRestriction \
        --enable-bootstrap-token-auth --token-auth-file /shared/tokens.csv "${@:2}"
    within 180 curl --fail --cacert ca.crt --cert admin.crt --key admin.key "https://$(address "$1"):$port/readyz"
}

# The apiservers leave the list of the Service `kubernetes` to the function `list`.
unlisted_apiservers() { apiservers 6443 --anonymous-auth=false --endpoint-reconciler-type none; }

# list ADDRESS...
list() {
    jq --null-input --args '{metadata: {name: "kubernetes", labels: {"kubernetes.io/service-name": "kubernetes"}}} as $object
        | [{name: "https", port: 6443}] as $ports
        | $ARGS.positional
        | $object + {apiVersion: "v1", kind: "Endpoints", subsets: map({addresses: [{ip: .}], $ports})},
          $object + {apiVersion: "discovery.k8s.io/v1", kind: "EndpointSlice", addressType: "IPv4", endpoints: map({addresses: [.]}), $ports}' "$@" |
        quietly kubectl apply --server-side --force-conflicts --validate=false -f -
}

proxy_configuration() {
    printf '%s\n' 'listen apiservers' "bind $1" 'timeout '{connect,client,server}' 1h' "server cp-1 10.88.0.11:$port" "server cp-2 10.88.0.12:$port"
}

start_load_balancer() {
    on lb systemctl restart haproxy
    within 30 request lb "$endpoint"
}

# start_local_proxy ADDRESS:PORT [MACHINE]: an installer's own proxy, by default on worker-1.
start_local_proxy() {
    local machine=${2-worker-1}
    proxy_configuration "$1" >"local-proxy-$machine.cfg"
    start_unit "$machine" part-proxy haproxy -f "/shared/local-proxy-$machine.cfg"
    within 30 request "$machine" "localhost:${1##*:}"
}

# start_kubelet MACHINE "ARGUMENTS" [PREFIX...]: an idle process with kubelet's name. The prefix has options of systemd-run, or a command.
start_kubelet() {
    on "$1" 'test -e /opt/kubelet || cp /bin/dash /opt/kubelet'
    start_unit "$1" "part-kubelet-$SRANDOM" "${@:3}" "/opt/kubelet -c 'sleep infinity; exit' $2"
    within 30 on "$1" pgrep --full "'^/opt/kubelet .*$2'"
}

# kubeconfig USER SERVER: the variables `authority` and `credentials` can replace the embedded CA and the embedded certificate.
kubeconfig() {
    cat <<-EOF
		apiVersion: v1
		kind: Config
		clusters:
		- name: local
		  cluster:
		    server: https://$2
		    ${authority-certificate-authority-data: $(base64 -w0 ca.crt)}
		users:
		- name: user
		  user: {${credentials-client-certificate-data: $(base64 -w0 "$1.crt"), client-key-data: $(base64 -w0 "$1.key")}}
		contexts:
		- name: default
		  context: {cluster: local, user: user}
		current-context: default
	EOF
}

# put MACHINE PATH [OPTION...]: writes standard input to a file that only root can read, unless options of `install` say otherwise.
put() { on "$1" install -D --mode 600 "${@:3}" /dev/stdin "$2"; }

# publish_for_kube_proxy SERVER
publish_for_kube_proxy() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount
    authority="certificate-authority: $account/ca.crt" credentials="tokenFile: $account/token" kubeconfig - "$1" |
        quietly kubectl -n kube-system create configmap kube-proxy --from-file kubeconfig.conf=/dev/stdin
}

publish_cluster_info() {
    credentials='' kubeconfig - "$1" | sed '/^users:/,$d; s/name: local/name: ""/' |
        quietly kubectl -n kube-public create configmap cluster-info --from-file kubeconfig=/dev/stdin
}

# kubeadm_node MACHINE [KUBELETS_SERVER]
kubeadm_node() {
    local server=$endpoint pem=/var/lib/kubelet/pki/kubelet-client-current.pem
    put "$1" /etc/kubernetes/pki/ca.crt --mode 644 <ca.crt
    if [[ $1 == cp-* ]]; then
        server=$(address "$1"):$port
        put "$1" /etc/kubernetes/pki/sa.key <sa.key
        kubeconfig admin "$endpoint" | put "$1" /etc/kubernetes/admin.conf
    fi
    cat "$1".{crt,key} | put "$1" $pem
    credentials="client-certificate: $pem, client-key: $pem" kubeconfig "$1" "${2-$server}" | put "$1" /etc/kubernetes/kubelet.conf
}

# kubeadm_layout [ENDPOINT]
kubeadm_layout() {
    apiservers 6443
    endpoint=${1-$endpoint}
    each "$nodes" kubeadm_node
    publish_for_kube_proxy "$endpoint"
    publish_cluster_info "$endpoint"
}

clean_up() {
    each "$nodes" clean_node
    quietly kubectl delete --wait=false --all-namespaces secrets,serviceaccounts,roles,rolebindings -l app.kubernetes.io/managed-by=prismesh
    quietly kubectl delete --wait=false --all-namespaces configmaps --field-selector metadata.name=kube-proxy
    quietly kubectl delete --wait=false --all-namespaces configmaps --field-selector metadata.name=cluster-info
}

clean_node() {
    quietly on "$1" prismesh disable --force
    on "$1" 'systemctl stop "part-*"
        rm -rf /etc/{kubernetes,rancher,prismesh/config.yaml} /var/lib/{kubelet/*,kubectl,k0s,rancher} /{run/k0s,srv/kubernetes,var/snap/microk8s}'
}
