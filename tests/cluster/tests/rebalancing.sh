# After a rolling restart, long-lived clients return to the preferred apiservers, and scripts are left alone. All settings are the
# defaults, so this takes 90 minutes.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"
source "$here/tests/redirect/control-plane.sh"

workers="worker-1 worker-2"
protected="$control_planes $workers"
leaders_per_node=30

# Unlike the leaders of pods.sh, these run on the node, and dial the load balancer's address.
start_leaders_on_node() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount
    on "$1" "install -D /shared/trial.token $account/token; cp /shared/ca.crt $account
        for name in leader-$1-{1..$leaders_per_node}; do
            systemd-run --quiet --unit \$name --property Restart=always --property StandardError=append:/shared/\$name.log \
                --setenv KUBERNETES_SERVICE_HOST=10.88.0.10 --setenv KUBERNETES_SERVICE_PORT=6443 \
                /opt/kubernetes/leader \$name
        done"
    within 120 all_lead "$1"
}

# Each new ConfigMap in the namespace `slow` takes 8 s.
start_webhook() {
    quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=webhook \
        -addext subjectAltName=IP:10.88.0.10 -keyout webhook.key -out webhook.crt
    on lb systemd-run --quiet --unit webhook /opt/kubernetes/slow-webhook /shared/webhook.{crt,key}
    quietly kubectl create namespace slow
    quietly kubectl create -f - <<-EOF
		apiVersion: admissionregistration.k8s.io/v1
		kind: ValidatingWebhookConfiguration
		metadata: {name: slow}
		webhooks:
		  - name: slow.example.com
		    clientConfig: {url: "https://10.88.0.10:8443", caBundle: $(base64 --wrap 0 webhook.crt)}
		    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: slow}}
		    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]
		    admissionReviewVersions: [v1]
		    sideEffects: None
	EOF
}

# start_script NODE NAME ARGUMENTS: runs kubectl. The file NAME.result gets its exit code and the seconds that it took.
start_script() {
    echo "kubectl --kubeconfig /shared/user.conf $3 &>/shared/$2.log; echo \$? \$SECONDS >/shared/$2.result" >"$2.sh"
    on "$1" systemd-run --quiet --unit "$2" bash "/shared/$2.sh"
    within 30 is_redirected "$1" kubectl
}

# check_script NAME MINUTES: the script has ended without an error, and not before this time.
check_script() {
    local code seconds
    read -r code seconds <"$1.result"
    echo "        $1: exit code $code after $seconds s"
    ((code == 0 && seconds >= $2 * 60))
}

stop_apiserver() {
    on "$1" mv /etc/kubernetes/{manifests/kube-apiserver.yaml,}
    within 120 exits_with 1 on "$1" pgrep -x kube-apiserver
}

start_apiserver() {
    on "$1" mv /etc/kubernetes/{kube-apiserver.yaml,manifests}
    within 180 apiserver_is_ready "$1"
    each "$protected" wait_for_apiservers
}

manager_lease() { kubectl -n kube-system get lease kube-controller-manager "$@"; }

has_renewed_manager_lease() { (($(date +%s -d "$(manager_lease -o 'jsonpath={.spec.renewTime}')") > $1)); }

# The apiserver ends a watch within an hour, and the next one begins with the current state.
record_renewals() { while :; do manager_lease --watch -o 'jsonpath={.spec.renewTime}{"\n"}' || sleep 1; done >renewals; }

# total METRIC LABEL NODE...: prints the sum of the agents' counters that have this label value.
total() {
    each "${*:3}" on curl --silent --fail http://127.0.0.1:7446/metrics |
        awk -v metric="$1" -v label="\"$2\"" 'index($1, metric) == 1 && index($1, label) { sum += $NF } END { print sum + 0 }'
}

rebalanced() { total prismesh_upstream_resets_total rebalanced "$@"; }

uses_only_preferred() { on "$1" prismesh status --json | jq -e 'all(.upstreams[]; .preferred or .connections == 0)'; }

shares() { each "$workers" apiservers_of_leaders | sort | uniq --count; }

# at_minute N TITLE: waits until this time after the rolling restart, and prints where the leaders are.
at_minute() {
    sleep $((restarted + $1 * 60 - SECONDS))
    step "Minute $1: $2"
    echo "        leaders: $(shares | xargs); rebalanced on workers: $(rebalanced $workers)"
}

create_cluster "$workers"
enable_nodes "$workers"
for node in $control_planes; do enable_patiently "$node" own-clients#turn-it-on; done
each "$protected" wait_for_apiservers
on cp-1 cp /etc/kubernetes/admin.conf /shared/user.conf
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
kubectl create token trial --duration 3h >trial.token
start_webhook
each "$workers" start_leaders_on_node
for number in {1..150}; do printf -- '---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: map-%d}}\n' "$number"; done >maps.yaml

# The last apiserver is that of the leading kube-controller-manager, which then has to use another.
within 120 has_renewed_manager_lease "$EPOCHSECONDS"
manager=$(manager_lease -o 'jsonpath={.spec.holderIdentity}')
last=${manager%_*}
step "The apiservers restart in turn. Two scripts begin while the last one, $last, is down"
for node in ${control_planes/$last/}; do
    stop_apiserver "$node"
    start_apiserver "$node"
done
stop_apiserver "$last"
start_script worker-1 watch 'get namespaces --watch'
start_script worker-2 apply 'apply --namespace slow --filename /shared/maps.yaml'
start_apiserver "$last"
restarted=$SECONDS
lost=$(lost_leases $workers)
listed=$(count_events listed $workers)
record_renewals &

at_minute 1 "the last apiserver has hardly any leaders"
(($(shares | awk -v node="$last" '$2 == node { count = $1 } END { print count + 0 }') < 5))

at_minute 30 "the writes have succeeded, and the agents restart, as in an upgrade"
check_script apply 20
prints '^0$' rebalanced $workers
each "$protected" on systemctl restart prismesh

at_minute 50 "no connection on a worker is old enough yet"
prints '^0$' rebalanced $workers
dials=$(total prismesh_upstream_dials_total connected "$last")

at_minute 80 "the connections have returned"
for node in $last worker-1; do on "$node" journalctl --quiet --unit prismesh --lines 3; done
# The apiserver ends a watch after 30 to 60 minutes.
check_script watch 30
echo "        $(($(lost_leases $workers) - lost)) leases lost, $(($(count_events listed $workers) - listed)) new lists"
(($(shares | sort --numeric | awk 'END { print $1 }') <= leaders_per_node))
prints "^$lost\$" lost_leases $workers

# It watches all leases, so one of its connections is never idle while the leaders run.
step "The leaders stop, and kube-controller-manager returns to its own apiserver too"
each "$workers" on "systemctl stop 'leader-*'"
within 300 uses_only_preferred "$last"
sleep 20
echo "        $last: $(rebalanced "$last") rebalanced, $(($(total prismesh_upstream_dials_total connected "$last") - dials)) new connections since minute 50"
date --file renewals +%s.%N | awk 'NR > 1 && $1 - last > most { most = $1 - last } { last = $1 }
    END { printf "        kube-controller-manager: %d renewals, at most %.1f s apart\n", NR, most }'
prints "^$manager\$" manager_lease -o 'jsonpath={.spec.holderIdentity}'
