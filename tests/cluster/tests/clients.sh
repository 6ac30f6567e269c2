# What kubectl and kubelet see through prismesh: streams, distance, and a start without any apiserver. The arguments select parts.
source "$(dirname "$0")/../guides.sh"

start_agent() {
    on "$1" "install -D -m 0640 -g prismesh $(keyring_file_for "$1") /etc/prismesh/keyring
        cat >/etc/prismesh/config.yaml
        systemctl --quiet enable --now prismesh" <<-EOF
		cluster: test
		keyring: /etc/prismesh/keyring
		seeds: ["10.88.0.11:7447", "10.88.0.12:7447", "10.88.0.13:7447"]
		load-balancers: ["10.88.0.10:6443"]
		$([[ $1 == cp-* ]] && echo "apiservers: [\"$(address "$1"):6443\"]")
	EOF
    wait_for_apiservers "$1"
}

point_kubelet() {
    follow "$1" existing-cluster#point-kubelet
    within 30 uses_prismesh "$1" kubelet
}

(($#)) || set -- kubectl distance cold-start
create_cluster "worker-1 worker-2"
step "The kubelet of worker-2 is pointed at prismesh. That of worker-1 keeps the load balancer"
each "$control_planes worker-2" install_package
make_keyrings
each "$control_planes worker-2" start_agent
point_kubelet worker-2
# shellcheck source=/dev/null
for part in "$@"; do source "$here/tests/clients/$part.sh"; done
