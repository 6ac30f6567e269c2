# The parts of installers.sh about what root trusts, and who gets which keys.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

credentials() {
    step "The root service gets its credentials from a program"
    local program=/srv/kubernetes/bin/token
    kubeadm_layout
    put worker-1 $program --mode 755 <<-'EOF'
		#!/bin/sh
		echo '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": {"token": "kubelet-token"}}'
	EOF
    credentials="exec: {apiVersion: client.authentication.k8s.io/v1, command: $program, interactiveMode: Never}" \
        authority='certificate-authority: pki/ca.crt' kubeconfig - "$endpoint" | put worker-1 /etc/kubernetes/kubelet.conf
    enable_worker_alone
    outlasts_load_balancer worker-1

    step "A program that hangs does not keep the root service from loading the rules"
    printf '#!/bin/sh\nexec sleep 1000\n' | put worker-1 $program --mode 755
    on worker-1 systemctl restart prismesh-root
    within 30 on worker-1 pgrep -x sleep
    on worker-1 nft delete table ip prismesh
    within 30 has_table worker-1
    becomes worker-1 degraded 'program'
    outlasts_load_balancer worker-1
    # With cgroup v1 in a namespace, systemd can miss the end of a service's child, and then waits for 90 s.
    on worker-1 "rm $program; kill \$(pgrep --parent $(root_service_of worker-1))"
}

false-kubelets() {
    step "No process chooses the kubeconfig, whose exec program would run as root"
    kubeadm_layout
    credentials="exec: {apiVersion: client.authentication.k8s.io/v1, command: touch, args: [/run/was-run], interactiveMode: Never}" \
        kubeconfig - "$endpoint" | put worker-1 /srv/planted.conf
    on worker-1 'cd /etc/kubernetes; for name in user container pod; do cp kubelet.conf $name.conf; done'
    start_kubelet worker-1 --kubeconfig=/etc/kubernetes/user.conf --uid nobody
    start_kubelet worker-1 --kubeconfig=/etc/kubernetes/container.conf unshare --mount --net --pid --fork
    # A pod with hostNetwork and hostPID.
    start_kubelet worker-1 --kubeconfig=/etc/kubernetes/pod.conf --property={RootDirectory=/mnt,BindReadOnlyPaths=-/{usr,opt,lib,lib64}}
    quietly on worker-1 prismesh enable --dry-run --admin-kubeconfig /shared/admin.conf
    # A user's process can pass for root's by starting a set-user-ID program.
    start_kubelet worker-1 '--kubeconfig planted.conf' --working-directory /srv
    on worker-1 'prismesh enable --dry-run >/run/output 2>&1 || true; test ! -e /run/was-run'
    lacks planted on worker-1 cat /run/output
    refuses worker-1 --kubeconfig
    enable_worker_alone --kubeconfig /etc/kubernetes/kubelet.conf
    prints /etc/kubernetes/kubelet.conf on worker-1 cat $state/enrolment.json
    outlasts_load_balancer worker-1
}

roles() {
    step "A listed address alone earns no signing keyring"
    kubeadm_layout
    on cp-2 rm /etc/kubernetes/{admin.conf,pki/sa.key}
    quietly openssl pkey -in sa.key -pubout -out sa.pub
    refuses cp-1 'no private key' --service-account-key /shared/sa.pub
    enables cp-1 protected
    enables cp-2 protected
    within 60 has_keyring cp-2 verify-only
    step "A wrong signing key opens nothing, and replaces no key of the cluster"
    local before
    before=$(secret_data)
    put cp-2 /etc/kubernetes/pki/sa.key <admin.key
    fails_with --service-account-key on cp-2 prismesh enable --admin-kubeconfig /shared/admin.conf
    becomes cp-2 degraded --service-account-key
    [[ $(secret_data) == "$before" ]]
    diff <(keyring_of cp-1 | on cp-1 'cat >/run/keys; prismesh key verify-only /run/keys' | grep ^prismesh-) <(keyring_of cp-2)
    step "With the service-account key, the node gets the signing keyring without another enable"
    put cp-2 /etc/kubernetes/pki/sa.key <sa.key
    within 60 has_keyring cp-2 signing
    becomes cp-2 protected
    outlasts_load_balancer cp-2
}

secret_data() { kubectl -n kube-system get secret prismesh -o 'jsonpath={.data}' | grep .; }

# answers CODE TOKEN METHOD PATH
answers() {
    prints "^$1\$" curl --silent --output /dev/null --write-out '%{http_code}' --cacert ca.crt --oauth2-bearer "$2" --request "$3" "https://$endpoint/$4"
}

rbac() {
    step "kubelets cannot write, bootstrap tokens cannot watch, and the probes' token reads no object"
    local secrets=api/v1/namespaces/kube-system/secrets token=abcdef.0123456789abcdef probe object method
    local watch="$secrets?watch=1&timeoutSeconds=1&fieldSelector=metadata.name=prismesh"
    kubeadm_layout
    quietly kubectl -n kube-system create secret generic bootstrap-token-abcdef --type bootstrap.kubernetes.io/token \
        --from-literal={token-id=abcdef,token-secret=${token#*.},usage-bootstrap-authentication=true} \
        --from-literal=auth-extra-groups=system:bootstrappers:kubeadm:default-node-token
    apiservers 6443 --anonymous-auth=false
    enables cp-1 protected
    within 30 on cp-1 test -s $state/probe-token
    probe=$(on cp-1 cat $state/probe-token)
    for object in $secrets/prismesh{,-probe} api/v1/namespaces/kube-system/configmaps/kube-proxy \
        apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes; do
        answers 200 kubelet-token GET $object
        answers 403 "$probe" GET $object
        for method in PUT PATCH DELETE; do
            answers 403 kubelet-token $method $object
            answers 403 $token $method $object
        done
    done
    answers 200 kubelet-token GET "$watch"
    answers 403 kubelet-token GET $secrets
    answers 403 kubelet-token GET $secrets/bootstrap-token-abcdef
    answers 200 $token GET $secrets/prismesh
    answers 403 $token GET "$watch"
    answers 403 $token GET $secrets/prismesh-probe
    quietly kubectl -n kube-system delete secret bootstrap-token-abcdef
}

secret() {
    kubeadm_layout
    enable_nodes_with
    is_repaired_after patch --patch "$(secret_data | jq -c '{data: map_values("AAAA")}')"
    # Not first: a new redirect restarts the watches, and a watch misses a deletion just before its start.
    is_repaired_after delete
    follow cp-1 maintenance#rotate-the-gossip-keys
}

# is_repaired_after ARGUMENT...: kubectl damages the Secret with these arguments.
is_repaired_after() {
    step "Nodes keep their keys, and one command repairs the Secret, after: $*"
    local before
    before=$(keyrings)
    quietly kubectl -n kube-system "$@" secret prismesh
    each "$nodes" becomes degraded 'Secret.*prismesh enable'
    outlasts_load_balancer worker-1
    follow cp-2 maintenance#repair-the-secret
    each "$nodes" becomes protected
    [[ $(keyrings) == "$before" ]]
}

keyrings() { for node in $nodes; do keyring_of "$node"; done; }
