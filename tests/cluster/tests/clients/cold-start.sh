# While no apiserver answers, a kubelet that starts runs its static pods as soon through prismesh as without it.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
: "${TEST_BED:?run this with: simulations cluster}"

# start_static_pod MACHINE COMMANDS: adds a static pod, runs the commands, and saves the milliseconds until the pod runs.
start_static_pod() {
    local name=pod-$1-$SRANDOM
    kubectl run $name --image shell:1 --overrides '{"spec": {"hostNetwork": true}}' --dry-run=client -o json \
        --command -- sh -c "touch /shared/$name; exec sleep infinity" | on "$1" "
        cat >/etc/kubernetes/manifests/$name.json
        begun=\$(date +%s%3N)
        $2
        timeout 60 sh -c 'until [ -e /shared/$name ]; do sleep 0.05; done'
        echo \$((\$(date +%s%3N) - begun))" >"delay.$1"
}

# compare COMMANDS MAX: the pod may start at most MAX milliseconds later through prismesh.
compare() {
    each "worker-1 worker-2" start_static_pod "$1"
    echo "The static pod ran after $(<delay.worker-1) ms without prismesh, and after $(<delay.worker-2) ms with it"
    (($(<delay.worker-2) <= $(<delay.worker-1) + $2))
}

cold_start() {
    each "worker-1 worker-2" on systemctl stop kubelet containerd
    compare 'systemctl start containerd kubelet' 2000
}

# A refused connection is the quickest failure that a kubelet without prismesh can get.
outage=$(date +@%s.%6N)
kill_load_balancer
each "$control_planes" stop_control_plane

step "A running kubelet is given a static pod while all apiservers refuse connections"
# Here prismesh costs one wait of a client, because kubelet first tries to create the mirror pod: docs/design/decisions/0009-waiting-clients.md.
compare true $((9500 + 2000))

step "kubelet starts while all apiservers refuse connections"
cold_start
within 30 fails_with '10.88.0.1|fd99::' on worker-2 prismesh status
within 30 prints 'no apiserver can be reached' on worker-2 journalctl -u prismesh --since "$outage"
[[ $(on worker-2 journalctl -u prismesh --since "$outage" | grep -c 'ERROR.*no apiserver can be reached') == 1 ]]

step "The agent and kubelet start while all apiservers are silent"
links worker-2 all down
on worker-2 systemctl restart prismesh
cold_start
