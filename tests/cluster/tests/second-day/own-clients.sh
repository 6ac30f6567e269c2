# `enable --control-plane` on cp-2. cp-3 does without it, for contrast.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.

# As `ss` shows them.
own_clients="kubelet kube-scheduler kube-controller"

own_files() { on "$1" 'cd /etc/kubernetes; cat {kubelet,scheduler,controller-manager}.conf; stat -c "%n %a %U" *.conf'; }

own_clients_are_redirected() {
    local program
    for program in $own_clients; do within 90 is_redirected "$1" "$program"; done
}

# own_clients_connect_to MACHINE ADDRESS
own_clients_connect_to() {
    local program
    for program in $own_clients; do within 90 prints "\"$program\"" on "$1" ss -tnp state established dst "$2:6443"; done
}

own-clients() {
    local original
    original=$(own_files cp-2)

    step "--control-plane needs a control-plane node with a redirect, and changes only the server"
    fails_with 'control-plane node' on worker-1 prismesh enable --control-plane
    fails_with redirect on cp-2 prismesh enable --control-plane --no-redirect
    prints 'would change: .*scheduler.conf' on cp-2 prismesh enable --control-plane --dry-run
    [[ $(own_files cp-2) == "$original" ]]
    follow cp-2 own-clients#turn-it-on
    [[ $(own_files cp-2) == "${original//10.88.0.12:6443/10.88.0.10:6443}" ]]
    own_clients_are_redirected cp-2
    prints ^unchanged: on cp-2 prismesh enable

    own_apiserver_dies

    step "Without the agent, the programs use the load balancer"
    on cp-2 systemctl stop prismesh.socket prismesh
    own_clients_connect_to cp-2 10.88.0.10
    within 30 has_renewed_lease cp-2 "$EPOCHSECONDS"
    on cp-2 systemctl start prismesh

    step "All control-plane nodes start while the load balancer is silent"
    links lb all down
    each "$control_planes" stop_machine
    each "$control_planes" start_machine
    within 120 has_renewed_lease cp-2 "$EPOCHSECONDS"
    own_clients_are_redirected cp-2
    links lb all
    within 60 prints ^ready$ state_of cp-2 10.88.0.10:6443

    step "The option's opposite, disable and the package's removal each restore the files"
    for way_back in own-clients#turn-it-off uninstall#{disable-prismesh,remove-the-package}; do
        follow cp-2 own-clients#turn-it-on
        own_clients_are_redirected cp-2
        follow cp-2 "$way_back"
        [[ $(own_files cp-2) == "$original" ]]
        own_clients_connect_to cp-2 10.88.0.12
    done
    install_package cp-2
    follow cp-2 install#enable-prismesh
    recover
}

own_apiserver_dies() {
    step "The load balancer and two apiservers die: cp-2 stays Ready, and cp-3 does not"
    local before
    before=$(ready_since cp-2)
    kill_load_balancer
    each "cp-2 cp-3" on 'mv /etc/kubernetes/{manifests/kube-apiserver.yaml,}; pkill -KILL -x kube-apiserver'
    within 150 prints NotReady kubectl get node cp-3
    within 20 has_renewed_lease cp-2 "$EPOCHSECONDS"
    [[ $(ready_since cp-2) == "$before" ]]
    own_clients_are_redirected cp-2
    each "cp-2 cp-3" on 'mv /etc/kubernetes/{kube-apiserver.yaml,manifests}'
    on lb systemctl start haproxy
    recover
}
