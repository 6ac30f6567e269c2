# maintenance [package|chart] [PART...]: one control-plane node goes through Kubernetes' own procedures, while all leaders use its
# apiserver. The default is the package with all parts, or the chart with the reboots. `reset` must be the last part.
#
# worker-2 has no prismesh, for contrast. Each worker has three leaders in ordinary pods, and three that use the load balancer, as kubelet does.
# One of each kind has as many watches as kube-controller-manager.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

workers=worker-1
protected="$control_planes $workers"
unprotected=worker-2
leaders_per_node=6
victim=${VICTIM-cp-2}
longest_silence=15
harmful_parts=()
failed_parts=()

start_both_kinds_of_leaders() {
    local name watches
    for name in 1 2 big; do
        if [[ $name == big ]]; then watches=54; fi
        start_leader "$1" "leader-$1-pod-$name" "WATCHES=${watches-}"
        host_network=true start_leader "$1" "leader-$1-node-$name" "WATCHES=${watches-}" KUBERNETES_SERVICE_HOST=10.88.0.10 KUBERNETES_SERVICE_PORT=6443
    done
}

have_all_watches() {
    local log
    for log in leader-*-big.log; do [[ $(grep -E ' (acquired|watching)$' "$log" | tail -1) == *watching ]] || return; done
}

recover() {
    local node
    within 180 kubectl --server "https://$(address "$victim"):6443" --request-timeout 5s get --raw /readyz
    within 180 all_ready
    within 120 prints '^\S+ \S+ \S+$' kubectl get endpointslice kubernetes -o 'jsonpath={.endpoints[*].addresses[0]}'
    each "$protected" wait_for_apiservers
    within 60 covers_all_pods $workers
    for node in $workers $unprotected; do within 120 all_lead "$node"; done
}

# Restarts the leaders that do not use the apiserver of $victim, and fails if there were any.
gather_leaders() {
    local log status=0
    for log in leader-*.log; do
        if [[ $(grep ' connected ' "$log" | tail -1) != *"$victim"* ]]; then
            pkill --full --exact "/opt/kubernetes/leader ${log%.log}"
            status=1
        fi
    done
    sleep 1
    return $status
}

# silence_of NODE: prints the longest silence of an informer since the logs were marked, or 0 if it was below 5 s.
silence_of() { awk '$3 == "marked" { longest[FILENAME] = 0 } $3 == "silent" && $4 > longest[FILENAME] { longest[FILENAME] = $4 }
    END { for (name in longest) if (longest[name] > most) most = longest[name]; print most + 0 }' leader-"$1"-*.log; }

# trial TITLE COMMAND...: during the command, and for 20 s more, the protected leaders must keep their leases, and their informers
# must get events.
trial() {
    step "$1"
    local node log
    local -A lost silence
    within 180 gather_leaders
    # An informer that has just started would list again after a reset.
    sleep 4
    for node in $workers $unprotected; do lost[$node]=$(lost_leases "$node"); done
    for log in leader-*.log; do date '+%Y/%m/%d %T marked' >>"$log"; done
    "${@:2}"
    sleep 20
    for node in $workers $unprotected; do lost[$node]=$(($(lost_leases "$node") - lost[$node])) silence[$node]=$(silence_of "$node"); done
    echo "        leases lost: ${lost[$workers]}, without prismesh ${lost[$unprotected]};" \
        "longest silence from 5 s: ${silence[$workers]} s, without prismesh ${silence[$unprotected]} s"
    if ((lost[$unprotected] > 0 || silence[$unprotected] > longest_silence)); then harmful_parts+=("$part"); fi
    if ((lost[$workers] > 0 || silence[$workers] > longest_silence)); then failed_parts+=("$part"); fi
}

has_ended() { exits_with 1 on "$victim" pgrep -x "$1"; }

switch_off() {
    links "$victim" all down
    stop_machine "$victim"
}

boot_again() {
    links "$victim" all
    start_machine "$victim"
    recover
}

# The chart's agent is in a container too.
signal_containers="pkill -x 'etcd|kube-apiserver'; pkill --full '^/prismesh '"

# reboot_in_order COMMANDS: `systemctl reboot`, while containerd leaves its containers running, as its own unit does. systemd runs the
# commands when it begins to stop the units. The machine is off when the apiserver has ended, or after 40 s.
reboot_in_order() {
    on "$victim" 'cat >/run/at-shutdown' <<<"$1; exec sleep infinity"
    on "$victim" "mkdir -p /run/systemd/system/containerd.service.d
        printf '[Service]\nKillMode=process\n' >/run/systemd/system/containerd.service.d/containers-stay.conf
        systemctl daemon-reload
        systemd-run --quiet --remain-after-exit --property 'ExecStop=/bin/sh /run/at-shutdown' --property TimeoutStopSec=5min true
        systemctl --no-block reboot 2>/dev/null"
    within 40 has_ended kube-apiserver 2>/dev/null || true
    switch_off
}

reboot-containers-last() {
    # A separate file system, such as /var, is unmounted before the containers are signalled.
    on "$victim" 'for directory in /var/tmp /var/lib/prismesh; do mkdir -p $directory; mount --bind $directory $directory; done'
    trial "systemctl reboot: the containers are signalled last, with all remaining processes" \
        reboot_in_order "sleep 20; pkill -x 'etcd|kube-apiserver|prismesh'"
    boot_again
}

reboot-containers-first() {
    trial "systemctl reboot: the containers are stopped beside the other units" reboot_in_order "$signal_containers"
    boot_again
}

# The apiserver's last hook needs etcd. If it ends in time, the port closes at once, and the watches stay open.
reboot-port-first() {
    within 180 gather_leaders
    within 90 have_all_watches
    trial "systemctl reboot: the apiserver closes its port before etcd is signalled" reboot_in_order "pkill -x kube-apiserver
        while ss -Hltn sport 6443 | grep -q .; do sleep 0.1; done
        pkill -x 'etcd|prismesh'"
    boot_again
}

reboot-graceful() {
    trial "systemctl reboot with graceful node shutdown: kubelet stops the critical pods before systemd begins" shut_down_gracefully
    boot_again
}

# Does what kubelet does with a shutdownGracePeriodCriticalPods of 20 s.
shut_down_gracefully() {
    on "$victim" "systemctl stop kubelet; $signal_containers || true"
    within 20 has_ended kube-apiserver 2>/dev/null || on "$victim" pkill -KILL -x kube-apiserver
    reboot_in_order true
}

certificates() {
    trial "kubeadm certs renew, and the restart of the static pods" renew_certificates
    recover
}

renew_certificates() {
    quietly on "$victim" kubeadm certs renew all
    on "$victim" 'mkdir /run/manifests; mv /etc/kubernetes/manifests/* /run/manifests'
    within 90 has_ended kube-apiserver
    on "$victim" 'mv /run/manifests/* /etc/kubernetes/manifests; rmdir /run/manifests'
}

# The patches make kubeadm replace etcd and the apiserver, as a new version would. `second-day upgrade` changes the version.
upgrade() {
    on "$victim" 'mkdir -p patches; echo "metadata: {annotations: {upgraded: again}}" | tee patches/{etcd,kube-apiserver}.yaml >/dev/null'
    trial "kubeadm upgrade node" quietly on "$victim" kubeadm upgrade node --patches patches
    on "$victim" 'grep -q upgraded /etc/kubernetes/manifests/etcd.yaml; grep -q upgraded /etc/kubernetes/manifests/kube-apiserver.yaml'
    recover
}

power-loss-in-shutdown() {
    trial "The apiserver gets SIGTERM, and its machine is off 3 s later" lose_power_in_shutdown
    boot_again
}

lose_power_in_shutdown() {
    on "$victim" pkill -x kube-apiserver
    sleep 3
    switch_off
}

etcd-upgrade() {
    trial "The apiserver gets SIGTERM, and 10 s later its etcd stops for 25 s" restart_etcd_in_shutdown
    recover
    set_apiserver_flags --shutdown-watch-termination-grace-period=5s
    trial "The same with --shutdown-watch-termination-grace-period" restart_etcd_in_shutdown
    recover
}

restart_etcd_in_shutdown() {
    on "$victim" 'systemctl stop kubelet; pkill -x kube-apiserver; sleep 10; pkill -x etcd; sleep 25; systemctl start kubelet'
}

# set_apiserver_flags FLAG...: replaces the flags that begin with --shutdown, and restarts the apiserver.
set_apiserver_flags() {
    local manifest=/etc/kubernetes/manifests/kube-apiserver.yaml flag
    on "$victim" "systemctl stop kubelet; pkill -KILL -x kube-apiserver; sed -i '/- --shutdown-/d' $manifest"
    for flag; do on "$victim" "sed -i 's|^    - kube-apiserver\$|&\n    - $flag|' $manifest"; done
    within 60 has_ended kube-apiserver
    on "$victim" systemctl start kubelet
    recover
}

# With --shutdown-send-retry-after, the port stays open until the requests have drained, and the etcd check then fails by itself.
harmless-stops() {
    local began
    set_apiserver_flags --shutdown-delay-duration=15s --shutdown-send-retry-after
    began=$EPOCHSECONDS
    trial "The agent stops alone" on "$victim" systemctl stop prismesh.socket prismesh.service
    on "$victim" systemctl start prismesh
    trial "The apiserver stops alone, with a delay of 15 s" stop_apiserver
    was_harmless "$began"
    lacks 'reset connections of the pod ' log_since "$began"
    on "$victim" systemctl start kubelet
    recover
    set_apiserver_flags
    start_pod_with_many_connections
    began=$EPOCHSECONDS
    trial "The apiserver stops alone, and serves its watches behind a closed port" stop_apiserver
    was_harmless "$began"
    prints 'ending connections to a closed port' log_since "$began"
    # A pod has few rounds of resets, and must keep them for real faults.
    prints 'reset connections of the pod ' log_since "$began"
    lacks . pods_reset_twice "$began"
    on "$victim" systemctl start kubelet
    recover
}

# Each connection watches the Lease of one node, so they fall silent at different times.
start_pod_with_many_connections() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount
    local url='https://10.96.0.1/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases?watch=true&fieldSelector=metadata.name'
    start_pod $workers watches role=client "for node in $protected $unprotected; do for copy in {1..6}; do
        curl --silent --no-buffer --cacert $account/ca.crt --oauth2-bearer \$(<$account/token) '$url'=\$node >>/shared/watches.log &
        done; done; sleep infinity"
    within 120 prints '^30$' grep -c ADDED watches.log
    within 60 covers_all_pods $workers
}

# log_since TIME [FLAG...]: prints the worker's log of prismesh.
log_since() { on $workers journalctl --quiet --unit prismesh --unit prismesh-root --since "@$1" "${@:2}"; }

# was_harmless TIME: since then, the worker has logged no warning and no failover.
was_harmless() {
    lacks . log_since "$1" --priority warning
    lacks 'evicting connections' log_since "$1"
}

pods_reset_twice() { log_since "$1" | grep -oE 'reset connections of the pod [0-9.]+' | sort | uniq --repeated; }

stop_apiserver() {
    on "$victim" 'systemctl stop kubelet; pkill -x kube-apiserver'
    within 90 has_ended kube-apiserver
}

reset() { trial "kubeadm reset" quietly on "$victim" kubeadm reset --force; }

installation=package
if [[ ${1-} =~ ^(package|chart)$ ]]; then installation=$1 && shift; fi
if (($# == 0)); then
    set -- reboot-containers-{last,first} reboot-port-first reboot-graceful
    [[ $installation == chart ]] || set -- "$@" certificates upgrade power-loss-in-shutdown harmless-stops etcd-upgrade reset
fi
create_cluster "$workers $unprotected"
each "$protected $unprotected" start_pod_network
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
"$installation"
each "$workers $unprotected" start_both_kinds_of_leaders
recover
for part in "$@"; do "$part"; done
step "Harm without prismesh: ${harmful_parts[*]:-none}. With prismesh: ${failed_parts[*]:-none}"
((${#harmful_parts[@]} > 0 && ${#failed_parts[@]} == 0))
