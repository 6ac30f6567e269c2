# Without any quota, leaders leave an apiserver that busy neighbours starve. The argument is `package`, the default, or `chart`.
#
# worker-2 has no prismesh, for contrast.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

installation=${1-package}
workers=worker-1
protected="$control_planes $workers"
unprotected=worker-2
leaders_per_node=4
last_cpu=$(($(nproc) - 1))

recover() {
    within 180 all_ready
    wait_for_apiservers worker-1
    for node in $workers $unprotected; do within 120 all_lead "$node"; done
}

# A local user's process that has the apiserver's name, as many threads, and a listener.
start_impostor() {
    printf 'global\n  nbthread 8\n  maxconn 10\nfrontend api\n  bind :16443\n  timeout client 1s\n' >impostor.cfg
    on "$1" 'install -D /usr/sbin/haproxy /opt/impostor/kube-apiserver; install -m 644 /shared/impostor.cfg /run
        systemd-run --quiet --unit impostor --uid nobody /opt/impostor/kube-apiserver -db -f /run/impostor.cfg'
    within 10 on "$1" pgrep --euid nobody --exact kube-apiserver
}

apiserver_on() { on "$1" pgrep --euid root --exact kube-apiserver; }

log_of() {
    case $installation in
        package) on "$1" "journalctl --quiet --unit 'prismesh*'" ;;
        chart) on "$1" 'cat /var/log/pods/*_prismesh*/*/*.log' ;;
    esac
}

measures_its_apiserver() { within 60 prints "measuring the apiserver's CPU pid=$(apiserver_on "$1")\b" log_of "$1"; }

has_all_figures() { on "$1" prismesh status --json | jq -e '[.upstreams[].cpu | select(.load > 0)] | length == 3'; }

# The apiserver gets one CPU, which it shares with neighbours that have twenty times its weight. A session has the weight of its autogroup, if
# the kernel has those.
crowd_apiserver() {
    local process
    process=$(apiserver_on "$victim")
    on "$victim" "taskset --all-tasks --cpu-list --pid $last_cpu $process >/dev/null
        renice 10 \$(ls /proc/$process/task) >/dev/null
        [[ ! -e /proc/$process/autogroup ]] || echo 10 >/proc/$process/autogroup
        for number in 1 2; do
            systemd-run --quiet --collect --unit neighbour-\$number --property RuntimeMaxSec=60 --property CPUAffinity=$last_cpu bash -c 'while :; do :; done'
        done"
    # With many more, pings get no answer at all, and the apiserver counts as dead.
    load_apiserver 20
}

end_crowding() {
    on worker-1 prismesh status
    on lb systemctl stop load
    on "$victim" "systemctl stop 'neighbour-*'"
    prints "evicting connections.*$(address "$victim").*degraded" log_of worker-1
}

create_cluster "$workers $unprotected"
each "$protected $unprotected" start_pod_network
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
start_impostor cp-1
each "$workers $unprotected" start_leaders
"$installation"
recover

step "Each control-plane node measures its apiserver, and all nodes get the figures"
each "$control_planes" measures_its_apiserver
for node in $protected; do within 60 has_all_figures "$node"; done
on worker-1 prismesh status

control_plane_fault "Busy neighbours take the only CPU of an apiserver" crowd_apiserver end_crowding
