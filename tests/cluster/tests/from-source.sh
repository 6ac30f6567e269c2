# The program of `cargo install --git` protects a cluster. Needs the file that `.ci/run from-source` builds.
source "$(dirname "$0")/../lib.sh"

control_planes=cp-1
cp "$repository/target/from-source/bin/prismesh" .

create_cluster worker-1
step "Each node runs the copied program once"
for node in cp-1 worker-1; do
    on $node install -D /shared/prismesh /root/.cargo/bin/prismesh
    within 120 on $node /root/.cargo/bin/prismesh enable
    gets_verdict $node protected
done

step "A drill passes"
within 120 is_redirected worker-1 kubelet
prints '^passed: ' on worker-1 prismesh drill --yes
