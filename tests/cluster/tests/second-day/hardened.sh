# The part of second-day.sh in which the apiservers refuse anonymous requests.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
# shellcheck source=/dev/null
source "$here/pods.sh"

hardened() {
    local node victim
    step "The apiservers begin to refuse anonymous requests. Clients keep working, and the verdict says what to run"
    lacks prismesh-probe kubectl -n kube-system get secrets,serviceaccounts
    # The health checks of HAProxy and kubelet are anonymous too.
    on lb "sed -i.before '/httpchk/d' /etc/haproxy/haproxy.cfg; systemctl restart haproxy"
    for node in $control_planes; do
        edit_apiserver "$node" 's/^    - kube-apiserver$/&\n    - --anonymous-auth=false/; s/failureThreshold: 24$/&00/'
        prints 401 curl --silent --insecure "https://$(address "$node"):6443/readyz"
    done
    within 180 all_ready
    gets_verdict worker-1 degraded 'readiness unknown.*run .prismesh enable'
    within 40 has_renewed_lease worker-1 "$EPOCHSECONDS"

    step "A policy against tokens does not fail enable. Without it, enable creates the token, and the agents know the readiness again"
    forbid_tokens
    on cp-1 prismesh enable &>enable.log
    prints 'warning: cannot create the Secret prismesh-probe' cat enable.log
    quietly kubectl delete validatingadmissionpolicybinding no-tokens
    within 60 prints 'changed: the probe token' on cp-1 prismesh enable
    recover
    for node in $protected; do within 30 readiness_is_unknown "$node" false; done

    quietly kubectl create clusterrolebinding leaders --clusterrole cluster-admin --serviceaccount default:default
    kubectl create token default >/run/shared/token
    # shellcheck disable=SC2034 # pods.sh reads it.
    local leaders_per_node=6
    each "worker-1 worker-2" start_leaders_on_host
    workers=worker-1 choose_victim "etcd is frozen on one node for 20 s"
    within 120 expose_leader_on_host worker-2
    on "$victim" pkill -STOP -x etcd
    sleep 20
    # The apiserver's cache of tokens has expired by now.
    prints not-ready state_of worker-1 "$(address "$victim"):6443"
    prints 'resets_total.*without_etcd.* [1-9]' on worker-1 curl --silent http://127.0.0.1:7446/metrics
    echo "        leases lost without prismesh: $(lost_leases worker-2), with prismesh: $(lost_leases worker-1)"
    has_logged lost worker-2 1
    all_lead worker-1
    on "$victim" pkill -CONT -x etcd
    each "worker-1 worker-2" on "systemctl stop 'leader-*'; rm -r /run/secrets"
    within 60 kubectl delete --ignore-not-found clusterrolebinding leaders
    within 60 kubectl delete leases --all

    step "With a revoked token the apiservers stay in use, and enable makes a new token"
    quietly kubectl -n kube-system delete secret prismesh-probe
    within 60 readiness_is_unknown worker-1 true
    quietly on cp-1 prismesh enable
    within 60 readiness_is_unknown worker-1 false

    for node in $control_planes; do edit_apiserver "$node" '/--anonymous-auth=false/d; s/failureThreshold: 2400$/failureThreshold: 24/'; done
    on lb 'mv /etc/haproxy/haproxy.cfg{.before,}; systemctl restart haproxy'
    recover
}

forbid_tokens() {
    quietly kubectl create -f - <<-EOF
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingAdmissionPolicy
		metadata: {name: no-tokens}
		spec:
		  matchConstraints:
		    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]
		  validations: [{expression: "object.type != 'kubernetes.io/service-account-token'"}]
		---
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingAdmissionPolicyBinding
		metadata: {name: no-tokens}
		spec: {policyName: no-tokens, validationActions: [Deny]}
	EOF
    for node in $control_planes; do
        within 60 fails_with no-tokens try_token "$node"
    done
}

# try_token NODE: asks this node's apiserver whether it would create a token.
try_token() {
    kubectl --server "https://$(address "$1"):6443" create --dry-run=server -f - <<-EOF
		apiVersion: v1
		kind: Secret
		metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}
		type: kubernetes.io/service-account-token
	EOF
}

# edit_apiserver NODE SED_SCRIPT: changes the manifest, and waits for the new apiserver. A graceful shutdown would take a minute.
edit_apiserver() {
    on "$1" "systemctl stop kubelet; sed -i '$2' /etc/kubernetes/manifests/kube-apiserver.yaml; pkill -KILL -x kube-apiserver"
    within 60 exits_with 1 on "$1" pgrep -x kube-apiserver
    on "$1" systemctl start kubelet
    # The last apiserver stalls while it starts, as on a slower machine. That must not delay the reset for the next fault.
    if [[ $1 == cp-3 ]]; then
        within 120 on "$1" "pgrep --runstates R,S -x kube-apiserver && ss -Hltn 'sport = 6443' | grep ."
        on "$1" 'pkill -STOP -x kube-apiserver; sleep 4; pkill -CONT -x kube-apiserver'
    fi
    within 180 kubectl --server "https://$(address "$1"):6443" --request-timeout 5s get --raw /readyz
}

# readiness_is_unknown NODE true|false: this holds for all three apiservers, and all are in use.
readiness_is_unknown() {
    on "$1" prismesh status --json |
        jq -e "[.upstreams[] | select(.sources != [\"load_balancer\"] and .state == if $2 then \"unverified\" else \"ready\" end and .readiness_unknown == $2)] | length == 3"
}

# Six leaders that connect to the load balancer's address. Each names its lease after a hostname of its own.
start_leaders_on_host() {
    local name
    on "$1" install -D -t /run/secrets/kubernetes.io/serviceaccount /shared/{token,ca.crt}
    for name in leader-"$1"-{1..6}; do
        on "$1" "systemd-run --quiet --collect --unit $name --setenv KUBERNETES_SERVICE_HOST=10.88.0.10 --setenv KUBERNETES_SERVICE_PORT=6443 \
            sh -c 'exec /opt/kubernetes/leader $name 2>/shared/$name.log'"
    done
    within 60 all_lead "$1"
}

# expose_leader_on_host NODE: succeeds if a leader on this node uses the apiserver of $victim. Otherwise the leaders connect again.
expose_leader_on_host() {
    all_lead "$1" || return
    prints "$victim" apiservers_of_leaders "$1" && return
    on "$1" "systemctl restart 'leader-*'"
    return 1
}
