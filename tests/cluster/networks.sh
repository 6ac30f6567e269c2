# Pod networks other than the default one, ptp. Each function gives one worker its network, before the worker's first pod starts.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
: "${TEST_BED:?run this with: simulations cluster}"

cni_file=/etc/cni/net.d/10-pods.conflist

# The path of Flannel: all pods are on one bridge, whose frames pass the node's firewall.
use_bridge() {
    on "$1" "sed -i 's/\"type\": \"ptp\"/\"type\": \"bridge\", \"isGateway\": true, \"hairpinMode\": true/' $cni_file
        echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables"
    start_pod_network "$1"
}

# Calico is not available as a Go module. These are the rules of its iptables data plane that matter here, for add-ons/policies.yaml.
# As in Calico, they come first, and judge a packet after kube-proxy has translated it. The pods must be running.
model_calico() {
    local denied api_only internet
    denied=$(address_of_pod "denied-$1") api_only=$(address_of_pod "api-only-$1") internet=$(address_of_pod "internet-$1")
    on "$1" iptables-restore --noflush <<-EOF
		*raw
		-I PREROUTING -i veth+ -m rpfilter --invert -j DROP
		COMMIT
		*filter
		:from-pod -
		-I INPUT -i veth+ -j from-pod
		-I FORWARD -i veth+ -j from-pod
		-A from-pod -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
		-A from-pod -m conntrack --ctstate INVALID -j DROP
		-A from-pod -s $api_only -d 10.88.0.11,10.88.0.12,10.88.0.13 -p tcp --dport 6443 -j ACCEPT
		-A from-pod -s $internet -d 10.0.0.0/8,172.16.0.0/12,192.168.0.0/16 -j DROP
		-A from-pod -s $denied,$api_only -j DROP
		COMMIT
	EOF
}

address_of_pod() { kubectl get pod "$1" -o 'jsonpath={.status.podIP}' | grep .; }

# remove_kube_proxy NODE
remove_kube_proxy() {
    quietly kubectl -n kube-system patch daemonset kube-proxy --patch "spec: {template: {spec: {affinity: {nodeAffinity: {
        requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: NotIn, values: [$1]}]}]}
    }}}}, updateStrategy: {rollingUpdate: {maxUnavailable: 100%}}}"
    quietly kubectl -n kube-system rollout status --timeout 3m daemonset kube-proxy
    within 60 lacks kube-proxy on "$1" ps -e -o comm=
    on "$1" nft flush ruleset
}

# Cilium's operator would create these. Without their schemas, they cost the apiservers much less time.
define_cilium_resources() {
    kubectl create --dry-run=client --validate=false -o json --recursive -f "$PROGRAMS/cilium/crds" |
        jq '.spec.versions[] |= (del(.selectableFields) | .schema.openAPIV3Schema = {type: "object", "x-kubernetes-preserve-unknown-fields": true})' |
        quietly kubectl create -f -
}

# start_cilium NODE VALUES: Cilium's agent as a unit, with the configuration that Cilium's chart makes of these values. It can be called again.
start_cilium() {
    # In the root of the hierarchy, Cilium would translate the connections of the whole host.
    prints "^0::/prismesh-[0-9]+/$1" cat "/proc/$(head -1 "$TEST_BED/$1/init.scope/cgroup.procs")/cgroup"
    # The agent needs neither Envoy nor Hubble. It reaches the API by the load balancer, as with the value k8sServiceHost.
    helm template "$PROGRAMS/cilium/chart" --kube-version "$version" --show-only templates/cilium-configmap.yaml \
        --set "l7Proxy=false,hubble.enabled=false,healthChecking=false,endpointHealthChecking.enabled=false,ipam.mode=kubernetes,devices=emulated0,$2" |
        kubectl create --dry-run=client --validate=false -o json -f - |
        jq '.data + {procfs: "/proc", "write-cni-conf-when-ready": "", "k8s-kubeconfig-path": "/shared/cilium-\($node).conf"}' --arg node "$1" >"cilium-$1.json"
    sed 's/10.88.0.11:6443/10.88.0.10:6443/' admin.conf >"cilium-$1.conf"
    on "$1" "systemctl stop cilium 2>/dev/null || true
        mountpoint -q /sys/fs/bpf || mount -t bpf bpf /sys/fs/bpf
        rm -rf /etc/cilium; mkdir -p /etc/cilium /var/lib/cilium
        jq -r 'to_entries[] | @sh \"printf %s \\(.value) >/etc/cilium/\\(.key)\"' /shared/cilium-$1.json | sh -e
        cp -r /opt/kubernetes/cilium/bpf /var/lib/cilium
        ln -sf /opt/kubernetes/cilium/cilium-cni /usr/lib/cni
        echo '{\"cniVersion\": \"1.0.0\", \"name\": \"cilium\", \"plugins\": [{\"type\": \"cilium-cni\"}]}' >$cni_file
        systemd-run --quiet --collect --unit cilium --setenv K8S_NODE_NAME=$1 --setenv CILIUM_K8S_NAMESPACE=kube-system \
            --setenv PATH=/usr/lib/llvm-19/bin:/usr/sbin:/usr/bin /opt/kubernetes/cilium/cilium-agent --config-dir /etc/cilium"
    within 300 on "$1" curl --silent --fail --max-time 5 --unix-socket /run/cilium/cilium.sock http://cilium/v1/config
}
