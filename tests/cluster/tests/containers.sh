# The chart on a small cluster: its optional objects, agents without the redirect, and a second rendering. Needs helm.
source "$(dirname "$0")/../guides.sh"

step "kubeadm $version creates a cluster"
each "cp-1 worker-1" start_machine
quietly on cp-1 kubeadm init --kubernetes-version "$version"
become_admin
join_node worker-1
each "cp-1 worker-1" prepare_for_containers

step "The apiserver accepts all manifests, also under the definitions of the Prometheus Operator"
quietly kubectl create -f "$PROGRAMS/definitions"
within 30 kubectl get podmonitors,prometheusrules
dry_run() { kubectl apply --dry-run=server --validate=strict --warnings-as-errors -f -; }
helm template prismesh chart --namespace kube-system --set-json 'config.seeds=["[fd00::1]:7447"]' \
    --set ipFamily=IPv6,podMonitor.enabled=true,prometheusRule.enabled=true,dashboard.enabled=true | dry_run

step "helm install"
follow cp-1 containers#install-with-helm
for node in cp-1 worker-1; do within 120 ready_apiservers $node 1; done
within 60 is_redirected worker-1 kubelet

step "Without the redirect, DaemonSets serve kube-proxy"
quietly on cp-1 'helm upgrade prismesh ./chart --namespace kube-system --reuse-values --set redirect=false
    kubectl -n kube-system rollout status daemonset prismesh-core prismesh-worker'
for node in cp-1 worker-1; do within 60 ready_apiservers $node 1; done
has_no_table worker-1
follow cp-1 existing-cluster#point-kube-proxy
within 60 uses_prismesh worker-1 kube-proxy

step "Applying a second rendering keeps the keys"
keys() { kubectl -n kube-system get secrets prismesh prismesh-sealing-key -o 'jsonpath={.items[*].data}'; }
before=$(keys)
helm template prismesh chart --namespace kube-system --set image.repository=registry.example.com/prismesh,redirect=false >rendered.yaml
quietly kubectl apply -f rendered.yaml
quietly kubectl apply --server-side --force-conflicts -f rendered.yaml
[[ $before && $(keys) == "$before" ]]
