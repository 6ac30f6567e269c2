# local-proxy [package|chart] [PART...]: workers with a proxy on loopback, as kubespray sets them up. The default is the package with all parts.
#
# worker-1 has nginx, and worker-2 HAProxy. worker-3 has nginx without prismesh, for contrast. On each, half of the leaders use the
# proxy, as kubelet does, and the others run in ordinary pods.
source "$(dirname "$0")/../guides.sh"
source "$here/pods.sh"

installation=${1-package}
workers="worker-1 worker-2"
protected="$control_planes $workers"
unprotected=worker-3
leaders_per_node=4
proxy=127.0.0.1:6443

# nginx_configuration ADDRESS...
nginx_configuration() {
    echo "load_module /usr/lib/nginx/modules/ngx_stream_module.so; user root root; pid /tmp/pid; worker_processes 2; events {}
        stream {
            upstream apiservers { least_conn; $(printf 'server %s:6443;' "$@") }
            server { listen $proxy; proxy_pass apiservers; proxy_timeout 10m; proxy_connect_timeout 1s; }
        }"
}

haproxy_configuration() {
    printf '%s\n' 'listen apiservers' "bind $proxy" 'balance leastconn' 'option redispatch' 'retries 5' 'maxconn 4000' 'timeout '{'connect 30s','client 5m','server 15m','check 30s'} \
        'option httpchk GET /healthz' 'default-server inter 15s rise 2 fall 2 slowstart 60s check check-ssl verify none'
    for server in "$@"; do echo "server $server $server:6443"; done
}

# run_proxy NODE [ADDRESS...]: starts or replaces the node's static pod. By default, it has all apiservers.
run_proxy() {
    local program=nginx flags="-e stderr -g 'daemon off;' -c" file=proxy-$1-$SRANDOM servers=("${@:2}")
    (($# > 1)) || servers=(10.88.0.{12,11,13})
    [[ $1 != worker-2 ]] || program=haproxy flags='-db -f'
    "${program}_configuration" "${servers[@]}" >"$file"
    # The programs need their user's name.
    jq --null-input --arg command "echo root:x:0:0::/: >/etc/passwd; echo root:x:0: >/etc/group; exec $program $flags /shared/$file" \
        '{apiVersion: "v1", kind: "Pod", metadata: {name: "proxy", namespace: "kube-system"},
        spec: {hostNetwork: true, containers: [{name: "proxy", image: "shell:1", command: ["sh", "-c", $command]}]}}' |
        on "$1" 'cat >/etc/kubernetes/manifests/proxy.yaml'
    within 90 on "$1" "pgrep --full '^(nginx|haproxy).*$file'"
}

# answers NODE [SECONDS]
answers() { on "$1" curl --silent --show-error --fail --max-time "${2-5}" --output /dev/null --cacert /shared/ca.crt https://$proxy/version; }

use_proxy() {
    on "$1" mkdir -p /etc/kubernetes/manifests
    run_proxy "$1"
    within 30 answers "$1"
    on "$1" "sed -i s/10.88.0.10:6443/$proxy/ /etc/kubernetes/kubelet.conf; systemctl restart kubelet"
}

start_both_kinds_of_leaders() {
    for number in 1 2; do
        start_leader "$1" "leader-$1-pod-$number"
        host_network=true start_leader "$1" "leader-$1-node-$number" KUBERNETES_SERVICE_HOST=${proxy%:*} KUBERNETES_SERVICE_PORT=6443
    done
}

# The faults of pods.sh need a leader on the failing apiserver. Here, that must be one of each kind.
expose_leader() { within 240 gather_leaders "$1"; }

gather_leaders() {
    local kind kinds="node pod" status=0
    # nginx may never choose the apiserver that has most of its connections.
    [[ $1 != "$unprotected" ]] || kinds=pod
    for kind in $kinds; do
        if [[ $(grep ' connected ' "leader-$1-$kind-1.log" | tail -1) != *"$victim"* ]]; then
            pkill --full --exact "/opt/kubernetes/leader leader-$1-$kind-1"
            status=1
        fi
    done
    sleep 1
    ((status == 0)) && all_lead "$1"
}

recover() {
    within 180 all_ready
    each "$protected" wait_for_apiservers
    for node in $workers $unprotected; do within 120 all_lead "$node"; done
    # Clients leave only for an apiserver that has been ready and faultless for 30 s.
    sleep 30
}

uses_agent() { within 120 is_redirected "$1" kubelet && within 120 is_redirected "$1" kube-proxy; }

commands() {
    step "The drill passes, and the doctor finds nothing"
    prints 'passed: +without the local proxy' on worker-1 prismesh drill --yes
    for node in $workers; do
        within 60 prints 'Errors: 0. Warnings: 0.' on "$node" prismesh doctor
        prints "^success: $proxy, which has a redirect" finding "$node" kubelet
    done
}

proxy-fails() {
    step "The proxy of worker-1 is gone, and that of worker-2 has only a stale address"
    local before lost
    before=$(ready_since $workers) lost=$(lost_leases $workers)
    on worker-1 rm /etc/kubernetes/manifests/proxy.yaml
    run_proxy worker-2 10.88.0.99
    each "$workers" gets_verdict protected "the local proxy $proxy is down"
    for node in $workers; do
        answers "$node"
        within 30 has_renewed_lease "$node" "$EPOCHSECONDS"
    done
    [[ $installation == chart ]] || fails_with 'the local proxy' on worker-1 prismesh disable
    [[ $(ready_since $workers) == "$before" && $(lost_leases $workers) == "$lost" ]]
    each "$workers" run_proxy
    for node in $workers; do within 120 lacks 'is down' verdict_of "$node"; done
}

agent-fails() {
    step "The agent of worker-1 is frozen, and that of worker-2 is killed and cannot start"
    local drop_in=/run/systemd/system/prismesh.service.d/broken.conf
    on worker-1 systemctl kill --signal STOP prismesh
    on worker-2 "mkdir -p ${drop_in%/*}; printf '[Service]\nExecStart=\nExecStart=/bin/false\n' >$drop_in
        systemctl daemon-reload; systemctl kill --signal KILL prismesh"
    sleep 3
    each "$workers" answers 2
    for node in $workers; do within 40 has_renewed_lease "$node" "$EPOCHSECONDS"; done
    step "The package of worker-2 is removed, and installed again"
    quietly on worker-2 dpkg --remove prismesh
    has_no_table worker-2
    answers worker-2
    on worker-2 "rm $drop_in; systemctl daemon-reload; systemctl reset-failed"
    install_package worker-2
    enable_with_pods worker-2
    each "$workers" uses_agent
    recover
}

# time_boot NODE: writes the seconds until the rebooted node's kubelet has renewed its lease.
time_boot() {
    local began=$EPOCHSECONDS
    start_machine "$1"
    within 180 has_renewed_lease "$1" "$began"
    echo $((EPOCHSECONDS - began)) >"boot-$1"
}

boot-in-hang() {
    step "worker-1 and $unprotected reboot while the first apiserver of their proxy hangs"
    each "worker-1 $unprotected" stop_machine
    on cp-2 pkill -STOP -x kube-apiserver
    each "worker-1 $unprotected" time_boot
    echo "        kubelet has renewed its lease after $(<boot-worker-1) s, and without prismesh after $(<boot-$unprotected) s"
    # The lease is read once a second, and each kubelet retries at its own pace.
    (($(<boot-worker-1) <= $(<boot-$unprotected) + 2))
    on cp-2 pkill -CONT -x kube-apiserver
    uses_agent worker-1
    recover
}

begin_reboot() { on "$victim" "systemctl stop kubelet; pkill -x 'etcd|kube-apiserver'"; }

reboot() { control_plane_fault "A control-plane node stops its containers, and reboots" begin_reboot 'reboot_machine $victim'; }

if (($# < 2)); then
    set -- "$installation" hang proxy-fails
    [[ $installation == chart ]] || set -- "$@" commands etcd-stopped power-loss slow reboot agent-fails boot-in-hang
fi
create_cluster "$workers $unprotected" --apiserver-cert-extra-sans localhost,127.0.0.1
step "kubelet and kube-proxy change to the local proxies, and the load balancer goes"
each "$protected $unprotected" start_pod_network
each "$workers $unprotected" use_proxy
kubectl -n kube-system get configmap kube-proxy -o yaml | sed "s/10.88.0.10:6443/$proxy/" | quietly kubectl replace -f -
kubectl -n kube-public get configmap cluster-info -o yaml | sed s/10.88.0.10:6443/10.88.0.11:6443/ | quietly kubectl replace -f -
each "$control_planes" on "sed -Ei 's/10.88.0.1[0-3]:6443/$proxy/' /etc/kubernetes/{admin,kubelet}.conf; systemctl restart kubelet"
quietly kubectl -n kube-system delete pods --selector k8s-app=kube-proxy --wait=false
kill_load_balancer
quietly kubectl create serviceaccount trial
quietly kubectl create clusterrolebinding trial --clusterrole cluster-admin --serviceaccount default:trial
each "$workers $unprotected" start_both_kinds_of_leaders
"$installation"
each "$protected" gets_verdict protected
each "$control_planes" has_no_table
each "$workers" uses_agent
recover
for part in "${@:2}"; do "$part"; done
step "All parts have passed"
