# The parts of redirect.sh in which nodes come and go. Each part removes its nodes again.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

start_new_node() {
    start_machine "$1"
    start_pod_network "$1"
}

remove_worker() {
    follow "$1" uninstall#disable-prismesh
    stop_machine "$1"
    quietly kubectl delete node "$1"
}

late-join() {
    local join damage
    join=$(on cp-1 kubeadm token create --print-join-command)
    each "worker-4 worker-5" start_new_node

    step "A missing or changed download installs nothing, and fails neither cloud-init nor the commands for Cluster API"
    for damage in 's|file:///shared|file:///missing|' "s|[0-9a-f]\{64\}|$(printf %064d 0)|"; do
        recipe cloud-init packages/*_amd64.deb | sed "$damage; s|kubeadm join .*|touch /run/joined|" >user-data
        run_cloud_init worker-5
        on worker-5 rm /run/joined
        recipe cluster-api packages/prismesh-*-linux-amd64 | sed "$damage" >kubeadm-config
        quietly run_cluster_api worker-5
        on worker-5 'test ! -e /usr/bin/prismesh; test ! -e /opt/bin/prismesh'
    done

    step "A failed join fails cloud-init"
    recipe cloud-init packages/*_amd64.deb | sed 's|kubeadm join|false|' >user-data
    fails_with 'scripts.user' run_cloud_init worker-5
    on worker-5 test ! -e /usr/bin/prismesh

    step "cloud-init joins a worker, and enables prismesh"
    recipe cloud-init packages/*_amd64.deb | sed "s|kubeadm join .*HASH|$join|" >user-data
    run_cloud_init worker-4
    follows_recipe worker-4

    step "So do the commands for Cluster API, without the package"
    quietly on worker-4 'prismesh disable; dpkg --purge prismesh; rm -r /etc/prismesh'
    recipe cluster-api packages/prismesh-*-linux-amd64 >kubeadm-config
    quietly run_cluster_api worker-4
    on worker-4 'command -v prismesh >/dev/null || ln -s /opt/bin/prismesh /usr/local/bin'
    follows_recipe worker-4

    step "A worker enables prismesh with a bootstrap token, and joins while the load balancer is dead"
    install_package worker-5
    ends_with changed: output_of worker-5 automation#enable-a-node-before-it-joins "JOIN='${join#kubeadm join }'"
    kill_load_balancer
    quietly on worker-5 "$join"
    is_protected worker-5
    on lb systemctl start haproxy
    # Each node must now follow the Secret with kubelet's credentials.
    quietly on cp-1 kubeadm token delete "$(awk '{ print $5 }' <<<"$join")"
    follow cp-1 maintenance#rotate-the-gossip-keys
    for node in worker-4 worker-5; do within 30 has_keys $node "$(key_ids cp-1)"; done
    each "worker-4 worker-5" remove_worker
    recover
}

# run_cloud_init MACHINE: runs the stages of a first boot with the file `user-data`, and with only the modules for files and commands.
run_cloud_init() {
    cp -r "$repository/target/tools/cloud-init" .
    quietly on "$1" 'export PYTHONPATH=/shared/cloud-init/usr/lib/python3/dist-packages PATH=$PATH:/shared/cloud-init/usr/bin
        rm -rf /etc/cloud /var/lib/cloud
        install -D /dev/stdin /etc/cloud/cloud.cfg
        install -D -t /var/lib/cloud/seed/nocloud /shared/user-data
        echo "instance-id: $HOSTNAME" >/var/lib/cloud/seed/nocloud/meta-data
        cloud-init schema --config-file /shared/user-data
        cloud-init init --local
        cloud-init init
        cloud-init modules --mode config
        cloud-init modules --mode final' <<-EOF
		datasource_list: [NoCloud]
		network: {config: disabled}
		cloud_init_modules: [write-files]
		cloud_config_modules: [runcmd]
		cloud_final_modules: [scripts-user]
	EOF
}

# run_cluster_api MACHINE: writes the files of `kubeadm-config`, and runs its commands under `set -e`, as with Ignition.
run_cluster_api() {
    local script
    script=$(/usr/bin/python3 -c 'import json, sys, yaml; json.dump(yaml.safe_load(sys.stdin), sys.stdout)' <kubeadm-config |
        jq -r '(.files[] | @sh "printf %s \(.content) | install -D -m \(.permissions) /dev/stdin \(.path)"), .postKubeadmCommands[]')
    on "$1" "$script"
}

new-control-plane() {
    step "The seeds follow a control-plane node that joins"
    start_new_node cp-4
    join_node cp-4
    install_package cp-4
    enable_node cp-4
    within 120 ready_apiservers worker-1 4
    within 120 has_seeds worker-1 11 12 13 14

    step "A control-plane node leaves. Its address stays known for an hour, but is no longer listed"
    follow cp-4 control-plane-nodes#remove-a-node
    stop_machine cp-4
    within 60 kubectl delete node cp-4
    within 180 prints '^10.88.0.14:6443$' on worker-1 "jq -r '.departed | keys[]' /var/lib/prismesh-root/cluster.json"
    recover
}
