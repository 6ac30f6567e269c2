# With default settings, a forged list of apiservers diverts no client of a node. The argument is `package`, the default, or `chart`.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers="worker-1 worker-2"
protected="$control_planes $workers"

# start_relay NODE PORT: a pod that passes connections on to cp-2, at its own address and at a host port.
start_relay() {
    printf 'listen relay\n  bind :%s\n  mode tcp\n  timeout connect 5s\n  timeout client 1h\n  timeout server 1h\n  server cp-2 10.88.0.12:6443\n' "$2" >"relay-$1-$2.cfg"
    quietly kubectl create -f - <<-EOF
		apiVersion: v1
		kind: Pod
		metadata: {name: relay-$1-$2}
		spec:
		  nodeName: $1
		  containers:
		    - {name: relay, image: "shell:1", command: [/usr/sbin/haproxy, -db, -f, /shared/relay-$1-$2.cfg], ports: [{containerPort: $2, hostPort: $2}]}
	EOF
    within 120 on worker-1 curl --silent --fail --insecure --max-time 5 "https://$(address "$1"):$2/readyz"
}

# The apiservers repair the list every ten seconds. An attacker would write it again each time; the policy saves that race.
keep_forgeries() {
    quietly kubectl create -f - <<-EOF
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingAdmissionPolicy
		metadata: {name: forgery}
		spec:
		  matchConstraints:
		    resourceRules: [{apiGroups: [discovery.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [endpointslices], resourceNames: [kubernetes]}]
		  validations: [{expression: "request.userInfo.username != 'system:apiserver'"}]
		---
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingAdmissionPolicyBinding
		metadata: {name: forgery}
		spec: {policyName: forgery, validationActions: [Deny]}
	EOF
    within 60 fails_with forgery kubectl --as system:apiserver --as-group system:masters annotate --dry-run=server endpointslice kubernetes a=b
}

# forge PORT ADDRESS...
forge() {
    local patch
    patch=$(jq -nc --argjson port "$1" '{ports: [{name: "https", port: $port}], endpoints: [$ARGS.positional[] | {addresses: [.]}]}' --args "${@:2}")
    quietly kubectl patch endpointslice kubernetes --type merge --patch "$patch"
}

# ignores MACHINE RELAY: the relay passes the node's checks, `status` names it, and it has never had a connection of a client.
ignores() {
    gets_verdict "$1" protected "no control-plane node has signed.*$2"
    within 60 prints '^ready$' state_of "$1" "$2"
    prints "$2 .*last resort" on "$1" "prismesh status | tr -s '[:space:]' ' '"
    within 60 redirect_is_active "$1"
    for _ in {1..20}; do on "$1" curl --silent --fail --max-time 10 --output /dev/null --cacert /shared/ca.crt https://10.88.0.10:6443/version; done
    on "$1" curl --silent http://127.0.0.1:7446/metrics | grep ^prismesh_upstream_dials_total >dials-"$1"
    prints '10\.88\.0\.1[123]:6443.* [1-9]' cat dials-"$1"
    lacks "\"$2\".* [1-9]" cat dials-"$1"
}

create_cluster "$workers"
each "$protected" start_pod_network
case ${1-package} in
    package) enable_nodes "$workers" ;;
    chart)
        step "helm install, without the token"
        prepare_for_containers "$protected"
        quietly on cp-1 helm install prismesh oci://registry.example.com/charts/prismesh --devel --namespace kube-system --wait --set probeToken=false
        ;;
esac
each "$protected" wait_for_apiservers
each "$protected" gets_verdict protected
lacks probe kubectl -n kube-system get secrets,serviceaccounts

step "Relays start in pods, with host ports"
start_relay worker-2 6443
each "cp-1 worker-2" start_relay 30443
pod=$(kubectl get pod relay-worker-2-6443 -o 'jsonpath={.status.podIP}')
keep_forgeries
since=$(ready_since $protected)

step "The list names a pod beside the apiservers"
forge 6443 10.88.0.1{1,2,3} "$pod"
each "$protected" ignores "$pod:6443"

step "The list names a worker's host port and one apiserver. That apiserver and the load balancer fail"
forge 6443 10.88.0.13 10.88.0.22
each "$protected" ignores 10.88.0.22:6443
prints '^worker$' on worker-2 'prismesh status --json | jq -r .role'
lacks 'has no key' verdict_of worker-2
kill_load_balancer
on cp-3 iptables --insert INPUT -s 10.88.0.21 -p tcp --dport 6443 -j REJECT --reject-with tcp-reset
within 60 prints '^down$' state_of worker-1 10.88.0.13:6443
within 60 has_renewed_lease worker-1 "$EPOCHSECONDS"
ignores worker-1 10.88.0.22:6443
on cp-3 iptables --delete INPUT -s 10.88.0.21 -p tcp --dport 6443 -j REJECT --reject-with tcp-reset
on lb systemctl start haproxy

# A new pod of the chart reads the list through the ClusterIP, and so through a relay. kube-proxy cannot lead it to its own node's host port.
step "The list names only host ports. One is that of a control-plane node, which must not sign it"
forge 30443 10.88.0.11 10.88.0.22
each "$protected" ignores 10.88.0.11:30443
[[ $(ready_since $protected) == "$since" ]]

step "A worker and that control-plane node reboot"
for node in worker-1 cp-1; do
    reboot_machine $node
    within 240 on $node prismesh status
done
within 240 on worker-1 curl --silent --fail --insecure --max-time 5 https://10.88.0.11:30443/readyz
each "$protected" ignores 10.88.0.11:30443

step "The apiservers repair the list"
within 60 kubectl delete validatingadmissionpolicybinding forgery
for node in $protected; do within 120 lacks signed verdict_of "$node"; done
within 120 prints '^control-plane$' on cp-1 'prismesh status --json | jq -r .role'
