# The program of `cargo install --git`, and the rollout of the guide: one worker first. Needs the file that `.ci/run from-source` builds.
source "$(dirname "$0")/../lib.sh"

control_planes="cp-1 cp-2"
cp "$repository/target/from-source/bin/prismesh" .

enable_from_source() {
    on "$1" install -D /shared/prismesh /root/.cargo/bin/prismesh
    within 120 on "$1" /root/.cargo/bin/prismesh enable --pods
}

create_cluster worker-1
step "One worker alone is enabled, and passes both drills"
enable_from_source worker-1
gets_verdict worker-1 degraded
within 120 is_redirected worker-1 kubelet
within 120 ready_apiservers worker-1 2
prints '^passed: ' on worker-1 prismesh drill --yes
on worker-1 prismesh drill --apiserver --yes --json | quietly jq -e '.passed and .failover.on_node.in_time > 0'

step "With the control-plane nodes, all is right"
for node in $control_planes; do enable_from_source "$node"; done
on cp-1 prismesh status --cluster --wait --nodes 3 --timeout 5m
