# A cluster that runs the last release is upgraded node by node. Two nodes roll back, and the playbook upgrades them again. Needs what `.ci/run upgrade` builds.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers="worker-1 worker-2"
protected="$control_planes $workers"
leaders_per_node=3

cp "$repository/target/released/prismesh.deb" released.deb
cp packages/next/*.deb new.deb
for build in released new; do dpkg --extract $build.deb $build; done
exits_with 1 cmp {released,new}/usr/bin/prismesh

# runs MACHINE BUILD: both processes are that build.
runs() {
    local unit
    for unit in prismesh prismesh-root; do
        on "$1" "cmp /shared/$2/usr/bin/prismesh /proc/\$(systemctl show --value --property MainPID $unit)/exe" || return
    done
}

is_protected() {
    wait_for_apiservers "$1"
    gets_verdict "$1" protected
    within 60 prints '"pods"' on "$1" "prismesh status --json | jq -c .verdict.covered"
    within 90 is_redirected "$1" kube-proxy
}

recover() {
    within 180 all_ready
    each "$protected" is_protected
    for node in $workers; do within 120 all_lead "$node"; done
}

# Prints the local addresses of the connections that clients have made to the load balancer's address.
connections_of() {
    on "$1" ss -Htnp state established dst 10.88.0.10:6443 | awk '$5 ~ /"(kubelet|kube-proxy|curl)"/ { print $3 }' | sort
}

# keeps_connections MACHINE COMMAND...: the command ends no connection of that node's clients, or of any pod.
keeps_connections() {
    local before pods
    before=$(connections_of "$1")
    [[ $before ]]
    pods=$(count_events connected $workers)
    "${@:2}"
    lacks . comm -23 <(echo "$before") <(connections_of "$1")
    [[ $(count_events connected $workers) == "$pods" ]]
    echo "        $(wc -l <<<"$before") connections have stayed open"
}

# install_by_guide MACHINE BUILD: the watch that `change` has started goes on.
install_by_guide() {
    local marker=marker-$SRANDOM
    follow "$1" maintenance#upgrade-prismesh "PACKAGE=/shared/$2.deb"
    within 30 runs "$1" "$2"
    is_protected "$1"
    quietly kubectl create configmap "$marker"
    within 30 on "$1" grep "$marker" /run/watched
}

# change MACHINE BUILD: installs that package, while a client without HTTP/2 watches.
change() {
    step "$1 changes to the $2 build"
    on "$1" "rm -f /run/watched; systemd-run --quiet --collect --unit watch curl --silent --http1.1 --no-buffer --output /run/watched \
        --cacert /shared/ca.crt --cert /shared/admin.crt --key /shared/admin.key 'https://10.88.0.10:6443/api/v1/namespaces/default/configmaps?watch=1'"
    within 30 on "$1" ls /run/watched
    is_redirected "$1" curl
    keeps_connections "$1" install_by_guide "$1" "$2"
    on "$1" systemctl stop watch
}

# shows_mixed_cluster MACHINE BUILD: that build's command shows all nodes, and their versions as the only problem.
shows_mixed_cluster() {
    local page
    page=$(on "$1" "/shared/$2/usr/bin/prismesh" status --cluster) || true
    prints '3 of 3 apiservers ready, 5 of 5 nodes live' echo "$page" &&
        prints '^problem +Another version' echo "$page" &&
        lacks '^problem' grep -v 'Another version' <<<"$page"
}

# Each build's commands read each build's agent.
status_works() {
    local build node
    for build in released new; do
        for node in cp-1 cp-2; do
            within 120 shows_mixed_cluster $node $build
        done
        for node in $workers; do
            prints '^verdict +protected: .*pods' on "$node" /shared/$build/usr/bin/prismesh status
            prints cp-3 on "$node" /shared/$build/usr/bin/prismesh peers
        done
    done
}

rotate_on() {
    local old
    old=$(keyring_of "$1")
    follow "$1" maintenance#rotate-the-gossip-keys
    [[ $(keyring_of "$1") != "$old" ]]
    within 60 prints '^4$' peers_with_own_keys "$1"
}

# After a fault, the list of apiservers changes, and the root service writes it to the agent's file.
changes_nothing() {
    within 120 prints '^\S+ \S+ \S+$' kubectl get endpointslice kubernetes -o 'jsonpath={.endpoints[*].addresses[0]}'
    within 30 prints '^unchanged: ' on "$1" prismesh enable --dry-run
    prints '^unchanged: ' on "$1" prismesh enable
}

choices_of() { on "$1" cat /var/lib/prismesh-root/enrolment.json | jq --sort-keys 'del(."redirects-loopback")'; }

# The first `enable` after 0.1.0-rc.2 only notes that a local proxy may now be redirected. After a later release, use `changes_nothing` alone.
keeps_choices() {
    local before
    before=$(choices_of "$1")
    within 120 prints '^would change: /var/lib/prismesh-root/enrolment.json$' on "$1" prismesh enable --dry-run
    keeps_connections "$1" quietly on "$1" prismesh enable
    [[ $(choices_of "$1") == "$before" ]]
    changes_nothing "$1"
}

events() { output_of cp-1 incidents#see-what-happened | tr -s '[:space:]' ' '; }

pause_and_events() {
    local before
    follow cp-1 incidents#stop-all-resets
    choose_victim "During a pause, which outlasts a restart of the agents, a hang of 9 s resets nothing"
    each "$workers" expose_leader
    each "$protected" on systemctl restart prismesh
    each "$protected" is_protected
    before=$(count_events connected $workers)
    on "$victim" 'pkill -STOP -x kube-apiserver; sleep 9; pkill -CONT -x kube-apiserver'
    within 30 prints "nodes stayed on $victim \(dead\), because of the pause" events
    [[ $(count_events connected $workers) == "$before" ]]
    prints 'Resets are paused' on cp-3 prismesh status --cluster
    follow cp-2 incidents#end-a-pause
    # The next hang must be another fault.
    sleep 30
    recover
    hang
    within 30 prints "resumed.* nodes left $victim \(dead\): .* in pods" events
    output_of cp-1 incidents#see-what-happened
}

install_by_playbook() {
    local node
    quietly play
    for node in $protected; do runs "$node" new; done
    each "$protected" is_protected
}

# With the guide's changes for a cluster that the playbook has not installed.
upgrade_with_playbook() {
    step "The playbook upgrades the cluster, which keeps its flags and its connections"
    recipe ansible new.deb | sed '/name: Configure prismesh/,/admin:/d; s/ --pods//; s/serial: .*/serial: 1/' >playbook.yaml
    prepare_ansible "$workers"
    recover
    keeps_connections worker-1 install_by_playbook
}

create_cluster "$workers"
start_add_ons "$protected"
step "Install the last release, and enable it with --pods"
quietly each "$protected" on dpkg --install /shared/released.deb
each "$protected" enable_with_pods
each "$protected" runs released
each "$workers" start_leaders
recover

change cp-1 new
change worker-1 new
step "While the builds are mixed, both show the cluster, and both rotate the keys"
status_works
rotate_on cp-1
rotate_on cp-2
hang
etcd-stopped
step "Each build obeys and ends the other's pause"
for nodes in "cp-1 cp-2" "cp-2 cp-1"; do
    prints 'paused for 2 h on 5 of 5 nodes' output_of "${nodes% *}" incidents#stop-all-resets
    for node in $workers; do prints 'resets are paused' on "$node" prismesh status; done
    prints 'resumed on 5 of 5 nodes' output_of "${nodes#* }" incidents#end-a-pause
done

for node in worker-2 cp-2 cp-3; do change $node new; done
pause_and_events
recover
step "enable finds the same choices in the release's files"
for node in cp-2 worker-2; do keeps_choices $node; done

change cp-1 released
change worker-1 released
step "After the rollback, the release reads what the new build has written"
for node in cp-1 worker-1; do lacks 'damaged|ignored|no pause is saved|cannot take over' on $node journalctl --unit "'prismesh*'"; done
lacks 'resets are paused' on worker-1 prismesh status
changes_nothing worker-1
status_works
rotate_on cp-2
upgrade_with_playbook
