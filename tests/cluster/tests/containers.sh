# The chart in clusters of many kinds, on the smallest cluster with a load balancer. The arguments select parts; the default is all. Needs helm.
#
# Each part begins without the chart. helm.sh has the trials that need several apiservers or ordinary pods.
source "$(dirname "$0")/../guides.sh"

nodes="cp-1 worker-1"
no_control_plane=controlPlaneLabel=example.com/absent
export HELM_NAMESPACE=kube-system

# apply_chart [VALUES]: installs or upgrades the chart. Other values return to their defaults.
apply_chart() { quietly helm upgrade --install prismesh packages/*.tgz ${1:+--set "$1"} --reset-values; }

rolls_out() { quietly kubectl -n $HELM_NAMESPACE rollout status --timeout 3m daemonset prismesh-control-plane prismesh-worker; }

pods() { kubectl -n $HELM_NAMESPACE get pods --selector app.kubernetes.io/name=prismesh --no-headers --ignore-not-found "$@"; }

remove_chart() {
    quietly helm uninstall prismesh --ignore-not-found
    within 90 lacks . pods
    each "$nodes" on rm -rf /var/lib/prismesh-chart
}

all_are_protected() {
    rolls_out
    each "$nodes" gets_verdict protected
}

# worker_is_refused PATTERN: the worker's pod runs, names this reason, and does not become Ready.
worker_is_refused() {
    gets_verdict worker-1 unprotected "$1"
    # Two readiness probes.
    sleep 7
    prints ' 1/2 +Running +0 ' pods --field-selector spec.nodeName=worker-1
    has_no_table worker-1
}

outlasts_load_balancer() {
    kill_load_balancer
    cannot_connect on lb curl --silent --insecure https://10.88.0.10:6443/version
    within 60 has_renewed_lease worker-1 "$EPOCHSECONDS"
    on lb systemctl start haproxy
}

# publish_server HOST:PORT: writes kube-proxy's ConfigMap as kubeadm has made it, but with this server.
publish_server() { sed "s/10.88.0.10:6443/$1/" kube-proxy.json | quietly kubectl apply -f -; }

# saved NAMESPACE CONFIG_MAP: prints an object that can be created again.
saved() { kubectl -n "$1" get configmap "$2" -o json | jq '.metadata |= {name, namespace}'; }

manifests() {
    step "The apiserver accepts all manifests, also under the definitions of the Prometheus Operator"
    quietly kubectl create -f "$PROGRAMS/definitions"
    within 30 kubectl get podmonitors,prometheusrules
    helm template prismesh packages/*.tgz --set-json 'config.seeds=["[fd00::1]:7447"]' \
        --set ipFamily=IPv6,podMonitor.enabled=true,prometheusRule.enabled=true,dashboard.enabled=true |
        quietly kubectl apply --dry-run=server --validate=strict --warnings-as-errors -f -
}

guide() {
    step "helm install"
    follow cp-1 containers#install-with-helm
    all_are_protected
    within 60 is_redirected worker-1 kubelet

    step "Without the redirect, DaemonSets serve kube-proxy"
    apply_chart redirect=false
    rolls_out
    has_no_table worker-1
    follow cp-1 existing-cluster#point-kube-proxy
    within 60 uses_prismesh worker-1 kube-proxy
    # kubelet still uses the load balancer.
    gets_verdict worker-1 degraded "redirect is turned off"
    publish_server 10.88.0.10:6443
    quietly kubectl -n kube-system delete pods --selector k8s-app=kube-proxy

    step "Applying a second rendering keeps the keys and the token"
    local before
    secrets() { kubectl -n kube-system get secrets prismesh-chart{,-sealing-key,-probe} -o 'jsonpath={.items[*].data}'; }
    before=$(secrets)
    helm template prismesh packages/*.tgz --set redirect=false >rendered.yaml
    quietly kubectl apply -f rendered.yaml
    quietly kubectl apply --server-side --force-conflicts -f rendered.yaml
    [[ $before && $(secrets) == "$before" ]]
}

no-udp() {
    step "Without UDP between the nodes, a worker is protected, and a warning names the port"
    each "$nodes" on iptables --insert INPUT -p udp -j DROP
    apply_chart
    all_are_protected
    gets_verdict worker-1 protected 7447
    outlasts_load_balancer
    each "$nodes" on iptables --delete INPUT -p udp -j DROP
}

no-api() {
    step "A pod that cannot reach the API starts, says so, and recovers"
    local rule="OUTPUT --table raw --destination 10.96.0.1 -j DROP"
    on worker-1 iptables --insert "$rule"
    apply_chart
    worker_is_refused 'cannot connect to the API'
    has_verdict worker-1 unprotected 'the API has not yet told'
    on worker-1 iptables --delete "$rule"
    all_are_protected
}

no-control-plane() {
    step "Without a control-plane pod there are no keys, and the nodes are protected. The release is in the namespace default"
    local -x HELM_NAMESPACE=default
    apply_chart $no_control_plane
    all_are_protected
    lacks . kubectl get secret prismesh-chart -o 'jsonpath={.data}'
    outlasts_load_balancer
    step "With the right label, the worker's running pod begins to gossip"
    kubectl label node cp-1 "${no_control_plane#*=}=" >/dev/null
    within 120 prints 'worker-1 ' on cp-1 prismesh peers
    remove_chart
    kubectl label node cp-1 "${no_control_plane#*=}-" >/dev/null
}

no-endpoint() {
    step "Without kube-proxy's ConfigMap, cluster-info names the endpoint"
    saved kube-public cluster-info >cluster-info.json
    quietly kubectl -n kube-system delete configmap kube-proxy
    apply_chart
    all_are_protected
    step "Without both, a new pod is not Ready until a setting names the endpoint"
    quietly kubectl -n kube-public delete configmap cluster-info
    quietly kubectl -n kube-system delete pods --selector app.kubernetes.io/component=worker
    worker_is_refused 'endpoint is unknown.*config.redirect'
    apply_chart config.redirect=10.88.0.10:6443
    all_are_protected
    outlasts_load_balancer
    quietly kubectl create -f cluster-info.json -f kube-proxy.json
}

local-proxy() {
    step "A proxy on each node is redirected, also beside the apiserver"
    each "$nodes" start_haproxy 6444
    publish_server 127.0.0.1:6444
    apply_chart
    all_are_protected
    each "$nodes" on systemctl stop haproxy
    each "$nodes" on curl --silent --show-error --fail --max-time 10 --output /dev/null --cacert /shared/ca.crt https://127.0.0.1:6444/version
    publish_server 10.88.0.10:6443
    quietly kubectl -n kube-system delete pods --selector k8s-app=kube-proxy
}

hosted() {
    step "A hosted control plane is refused: no pod runs there, and the Service lists only the endpoint"
    publish_server 10.88.0.11:6443
    apply_chart 'nodeSelector.kubernetes\.io/hostname=worker-1'
    worker_is_refused 'hosted control plane'
    step "With a control-plane pod, the same objects are a cluster that lacks its second apiserver"
    apply_chart
    rolls_out
    gets_verdict worker-1 degraded 'add a control-plane node'
    publish_server 10.88.0.10:6443
}

secret() {
    local keys garbage='"stringData": {"verify-only-keyring": "garbage"}'
    stored_keys() { kubectl -n kube-system get secrets prismesh-chart{,-sealing-key} -o json | jq '.items[].data | .key // .["verify-only-keyring"]'; }
    is_repaired() { all_are_protected && [[ $keys != *null* && $(stored_keys) == "$keys" ]]; }
    apply_chart
    all_are_protected
    keys=$(stored_keys)

    step "Both Secrets are deleted. The pods say so and stay Ready, and the guide's command brings the same keys back"
    quietly kubectl -n kube-system delete secrets prismesh-chart{,-sealing-key}
    each "$nodes" gets_verdict degraded 'is deleted.*keeps its keys'
    rolls_out
    follow cp-1 containers#repair-the-secret
    is_repaired

    step "The Secret does not parse, and the control-plane pod repairs it"
    quietly kubectl -n kube-system patch secret prismesh-chart --patch "{$garbage}"
    gets_verdict worker-1 degraded 'is rejected.*keeps its keys'
    is_repaired

    step "The Secret is immutable too"
    quietly kubectl -n kube-system patch secret prismesh-chart --patch "{$garbage, \"immutable\": true}"
    each "$nodes" gets_verdict degraded 'is immutable.*keeps its keys'
    follow cp-1 containers#repair-the-secret
    is_repaired
}

# readiness_is_unknown true|false: this holds for the apiserver, which the worker uses.
readiness_is_unknown() {
    on worker-1 prismesh status --json |
        jq -e "any(.upstreams[]; .endpoint == \"10.88.0.11:6443\" and .preferred and .readiness_unknown == $1)"
}

probe-token() {
    step "The apiserver refuses anonymous probes, and the agent knows its readiness as long as the chart's token is valid"
    apply_chart
    all_are_protected
    quietly kubectl patch clusterrolebinding system:public-info-viewer --patch '{"subjects": [{"kind": "Group", "name": "system:authenticated"}]}'
    within 30 prints Forbidden curl --silent --insecure https://10.88.0.11:6443/readyz
    quietly kubectl -n kube-system delete secret prismesh-chart-probe
    within 60 readiness_is_unknown true
    apply_chart
    within 90 readiness_is_unknown false
    quietly kubectl set subject clusterrolebinding system:public-info-viewer --group system:unauthenticated
}

dead-name() {
    step "The load balancer's name dies, and hostsFallback writes the node's /etc/hosts"
    serve_name 10.88.0.10
    each "$nodes" on 'echo nameserver 10.88.0.10 | tee /etc/resolv.conf >/etc/resolv-for-pods.conf; cp /etc/hosts{,.before}'
    apply_chart hostsFallback=true,config.redirect=api.cluster.test:6443
    all_are_protected
    # sed renames a new file over the file that the pod has mounted.
    on cp-1 'sed -i "" /etc/hosts'
    serve_name ''
    kill_load_balancer
    each "$nodes" gets_verdict degraded '/etc/hosts has its last addresses'
    each "$nodes" reaches_name

    step "The removal of the chart restores the file"
    on lb systemctl start haproxy
    remove_chart
    each "$nodes" on 'cmp /etc/hosts{,.before}'
    fails_with 'Could not resolve' reaches_name worker-1
}

over-package() {
    step "The chart is installed over the package and removed, which changes neither the package's objects nor its connections"
    local before
    objects() { kubectl get secrets,serviceaccounts,roles,rolebindings --all-namespaces --selector app.kubernetes.io/managed-by=prismesh -o yaml; }
    each "$nodes" install_package
    for node in $nodes; do quietly on "$node" /usr/bin/prismesh enable; done
    before=$(objects)
    prints sealed-keyring echo "$before"
    kill_load_balancer
    keeps_connections worker-1 is_refused_and_removed
    on lb systemctl start haproxy
    diff <(echo "$before") <(objects)
    each "$nodes" gets_verdict protected
    each "$nodes" on '/usr/bin/prismesh disable --force >/dev/null'
    each "$nodes" follow uninstall#remove-the-package
}

is_refused_and_removed() {
    apply_chart
    for node in $nodes; do within 90 prints 'listens at' pods --field-selector "spec.nodeName=$node" -o json; done
    remove_chart
}

(($#)) || set -- manifests guide no-udp no-api no-control-plane no-endpoint local-proxy hosted secret probe-token dead-name over-package
step "kubeadm $version creates a cluster"
each "lb $nodes" start_machine
start_haproxy lb 6443
# kubelet's probe is anonymous, and would end the apiserver in the part probe-token.
install -D /dev/stdin patches/kube-apiserver+json.json <<<'[{"op": "remove", "path": "/spec/containers/0/livenessProbe"}]'
quietly on cp-1 kubeadm init --kubernetes-version "$version" --control-plane-endpoint 10.88.0.10:6443 \
    --apiserver-cert-extra-sans 127.0.0.1,api.cluster.test --patches /shared/patches
become_admin
join_node worker-1
prepare_for_containers "$nodes"
saved kube-system kube-proxy >kube-proxy.json
for part in "$@"; do
    "$part"
    remove_chart
done
