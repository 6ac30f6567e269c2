# Routine work logs no warning: a drill, a move of the VIP, and a rolling restart of the apiservers.
source "$(dirname "$0")/../guides.sh"
source "$here/tests/redirect/control-plane.sh"

protected="$control_planes worker-1"

has_vip() { [[ $(ip -netns "$1" address show to $vip) ]]; }

# is_quiet MACHINE: the machine has logged no warning or error since the routine work began.
is_quiet() { lacks . on "$1" journalctl --quiet --unit prismesh --unit prismesh-root --priority warning --since "@$began"; }

step "kubeadm $version creates a cluster behind keepalived and HAProxy"
each "$protected" start_machine
each "$protected" start_pod_network
each "$control_planes" start_keepalived
within 30 has_vip cp-1
run_kubeadm $vip:8443 worker-1

step "A worker that is enabled first names one problem, and its remedy"
each "$protected" install_package
output=$(on worker-1 prismesh enable)
echo "$output"
prints '^degraded: .*RBAC' echo "$output"
lacks '^(warning|problem):' echo "$output"

each "$control_planes" enable_patiently install#enable-prismesh
each "$protected" gets_verdict protected '\[\]$'
within 120 is_redirected worker-1 kubelet
began=$EPOCHSECONDS

step "A drill"
prints '^passed: ' on worker-1 prismesh drill --yes
has_verdict worker-1 protected '\[\]$'
each "$protected" is_quiet

step "The VIP moves, and returns"
within 60 has_vip cp-1
on cp-1 systemctl stop keepalived
within 30 has_vip cp-2
within 60 redirect_is_active cp-1
within 60 prints 'redirect .* has ended' on cp-2 journalctl --unit prismesh
on cp-1 systemctl start keepalived
within 30 has_vip cp-1
within 60 redirect_is_active cp-2
each "$protected" gets_verdict protected '\[\]$'
each "$protected" is_quiet

step "The apiservers restart in turn"
restart_apiservers
prints '^All right' on cp-1 prismesh status --cluster --wait --nodes 4 --timeout 5m
on worker-1 journalctl --quiet --output cat --unit prismesh --since "@$began"
each "$protected" is_quiet
