# What happens to a protected cluster after its installation. The arguments select parts; the default is all.
#
# Each part leaves the cluster as it found it, except `upgrade`, which must be the last. worker-2 has no prismesh, for contrast.
source "$(dirname "$0")/../guides.sh"
# shellcheck source=/dev/null
for file in "$here"/tests/second-day/*.sh; do source "$file"; done

protected="$control_planes worker-1"

# Waits until the cluster is as it was before a fault.
recover() {
    local node
    within 180 all_ready
    each "$protected" wait_for_apiservers
    for node in $protected; do within 90 has_verdict "$node" protected; done
}

(($#)) || set -- hardened dead-name verdicts own-clients upgrade
create_cluster "worker-1 worker-2" --apiserver-cert-extra-sans api.cluster.test
enable_nodes worker-1
recover
for part in "$@"; do "$part"; done
