# A stranger installs a release on three nodes by the README, first its package and then its chart. Needs what `.ci/run release` makes.
source "$(dirname "$0")/../guides.sh"

readme=../../README
nodes="cp-1 cp-2 worker-1"
control_planes="cp-1 cp-2"

# The files as they are downloaded, for both architectures.
install_release() {
    on "$1" 'ln -s /shared/packages/* .'
    follow "$1" $readme#turn-it-on
}

# at_terminal MACHINE PAGE#ANCHOR: runs a section of a guide, and answers its question with yes.
at_terminal() { on "$1" "NO_COLOR=1 script --quiet --return --command '$(block "$2" sh)' /dev/null" <<<y; }

create_cluster worker-1

step "The package is installed and enabled"
each "$nodes" install_release
each "$nodes" gets_verdict protected
step "A drill passes on a worker, and on a control-plane node"
for node in worker-1 cp-2; do prints '^passed: ' at_terminal $node $readme#prove-it; done
each "$nodes" on 'prismesh disable --force >/dev/null; dpkg --purge prismesh >/dev/null'

step "helm install, by the notes of the release"
prepare_for_containers "$nodes"
quietly on cp-1 "$(grep '^ *helm install' packages/notes.md)"
quietly kubectl -n kube-system rollout status --timeout 3m daemonset prismesh-control-plane prismesh-worker
prints "^registry.example.com/prismesh@sha256:" \
    kubectl -n kube-system get pods --selector app.kubernetes.io/name=prismesh -o 'jsonpath={.items[0].status.containerStatuses[0].imageID}'
each "$nodes" gets_verdict protected
within 90 is_redirected worker-1 kubelet
step "A drill passes"
prints '^passed: ' output_of cp-1 containers#run-a-drill
