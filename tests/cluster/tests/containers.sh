# The guide for the static pod, the DaemonSets without Helm, and the chart with keyrings that were made by hand. Needs helm.
source "$(dirname "$0")/../guides.sh"

step "kubeadm $version creates a cluster"
each "cp-1 worker-1" start_machine
quietly on cp-1 kubeadm init --kubernetes-version "$version"
become_admin
join_node worker-1
each "cp-1 worker-1" prepare_for_containers
make_keyrings

step "The apiserver accepts all manifests, also under the definitions of the Prometheus Operator"
quietly kubectl create -f "$PROGRAMS/definitions"
within 30 kubectl get podmonitors,prometheusrules
dry_run() { kubectl apply --dry-run=server --validate=strict --warnings-as-errors -f -; }
on cp-1 prismesh manifest daemonset | dry_run
on cp-1 prismesh manifest static-pod | dry_run
helm template prismesh chart --namespace kube-system --set-json 'config.seeds=["[fd00::1]:7447"]' \
    --set ipFamily=IPv6,podMonitor.enabled=true,prometheusRule.enabled=true,dashboard.enabled=true | dry_run

step "The manifest needs no edit, and applying it again keeps the keys"
follow cp-1 containers#install-without-helm
for node in cp-1 worker-1; do within 120 ready_apiservers $node 1; done
within 60 is_redirected worker-1 kubelet
keys() { kubectl -n kube-system get secrets prismesh prismesh-sealing-key -o 'jsonpath={.items[*].data}'; }
before=$(keys)
follow cp-1 containers#install-without-helm
quietly on cp-1 kubectl apply --server-side --force-conflicts -f prismesh.yaml
[[ $(keys) == "$before" ]]
quietly on cp-1 kubectl delete --cascade=foreground -f prismesh.yaml
has_no_table worker-1

step "The chart takes keyrings that were made by hand"
follow cp-1 containers#create-the-secrets
keys_of_worker() { on cp-1 prismesh peers --json | jq -r '.[] | select(.name == "worker-1").keys[]'; }
within 60 prints "^$(on cp-1 prismesh key list full-keyring | cut -d' ' -f1)$" keys_of_worker

step "Without the redirect, DaemonSets serve kube-proxy"
quietly on cp-1 'helm upgrade prismesh ./chart --namespace kube-system --reuse-values --set redirect=false
    kubectl -n kube-system rollout status daemonset prismesh-core prismesh-worker'
for node in cp-1 worker-1; do within 60 ready_apiservers $node 1; done
has_no_table worker-1
prints 'runs as a DaemonSet' output_of worker-1 existing-cluster#point-kubelet
follow cp-1 existing-cluster#point-kube-proxy
within 60 uses_prismesh worker-1 kube-proxy
quietly kubectl -n kube-system delete daemonset prismesh-worker --cascade=foreground

step "A static pod serves kubelet, also after a reboot"
on worker-1 'cp /shared/reader-keyring keyring; prismesh manifest config | sed s/10.0.0/10.88.0/g >config.yaml'
follow worker-1 containers#static-pod
within 60 ready_apiservers worker-1 1
within 30 follow worker-1 existing-cluster#point-kubelet
reboot_machine worker-1
clients_use_prismesh worker-1
within 30 on worker-1 prismesh doctor
