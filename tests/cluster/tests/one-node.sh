# The test bed itself works: one node runs a pod and prismesh, and reboots. Small enough for an emulated host: see tests/hosts/kernel.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

control_planes=cp-1

echo "The host has $(stat --file-system --format %T /sys/fs/cgroup)"
create_cluster ""
within 120 kubectl create serviceaccount trial
start_client cp-1
within 120 pod_reaches_api client-cp-1
enable_nodes ""
within 90 is_redirected cp-1 kube-proxy

step "The node reboots"
reboot_machine cp-1
within 300 pod_reaches_api client-cp-1
within 120 redirect_is_active cp-1
