# Functions for the scripts that run the guides of docs/guides. They need the files that `.ci/run publish-optimised` makes.
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
source "$repository/tests/packages/registry.sh"

cp -r "$repository/target/packages" .

# block PAGE#ANCHOR LANGUAGE: prints the code blocks below a heading, with the addresses of the test bed.
block() {
    awk -v wanted="${1#*#}" -v fence="\`\`\`$2" '
        /^```/ { is_code = !is_code; is_wanted = $0 == fence && anchor == wanted; next }
        !is_code && /^#/ { anchor = tolower($0); sub(/^#+ /, "", anchor); gsub(/ /, "-", anchor); gsub(/[^a-z0-9-]/, "", anchor) }
        is_wanted { gsub(/10\.0\./, "10.88."); print; was_found = 1 }
        END { exit !was_found }' "$repository/docs/guides/${1%#*}.md"
}

# output_of MACHINE PAGE#ANCHOR [NAME=VALUE]: runs a section of a guide. The value replaces that of the section's own variable.
output_of() {
    local commands
    commands=$(block "$2" sh | sed "${3:+s|^${3%%=*}=.*|$3|}") || return
    on "$1" "set -o pipefail; $commands"
}

follow() { quietly output_of "$@"; }

# recipe ANCHOR FILE: prints a recipe of the guide, with the address and the checksum of this file in /shared.
recipe() { block "automation#$1" yaml | sed "s|https://packages.example.com\S*|file:///shared/$2|; s|CHECKSUM|$(sha256sum <"$2" | cut -d' ' -f1)|"; }

# prepare_ansible "WORKER...": lets `play` reach the control-plane nodes and these workers.
prepare_ansible() {
    printf '%s\n' '[control_plane]' $control_planes '[workers]' $1 >inventory
    # The last two arguments of ssh are the machine and the command.
    printf '#!/bin/bash\nexec on "${@: -2}"\n' | install /dev/stdin ssh
    cat >ansible.cfg <<-EOF
		[defaults]
		inventory = inventory
		remote_user = root
		interpreter_python = /usr/bin/python3
		internal_poll_interval = 0.1
		[ssh_connection]
		ssh_executable = $PWD/ssh
		transfer_method = piped
		pipelining = true
	EOF
    # Each task of apt would spend ten seconds on reading these lists.
    each "$control_planes $1" on 'rm -rf /var/lib/apt/lists/*'
}

play() { HOME=/run LC_ALL=C.UTF-8 ansible-playbook playbook.yaml; }

make_keyrings() {
    follow cp-1 manual#make-the-keyrings
    on cp-1 cp signing-keyring verify-only-keyring /shared
}

keyring_file_for() { [[ $1 == cp-* ]] && echo /shared/signing-keyring || echo /shared/verify-only-keyring; }

install_package() {
    on "$1" 'ln -sf /shared/packages/*.deb .'
    follow "$1" install#install-the-package
}

# prepare_for_containers "MACHINE...": these machines get the static program, and the registry with the image and the chart. cp-1 gets helm.
prepare_for_containers() {
    cp -r "$repository/target/registry" .
    serve_registry "$PWD/registry"
    on cp-1 'cat >/usr/local/bin/helm; chmod +x /usr/local/bin/helm' <"$(command -v helm)"
    each "$1" on 'ln -s /shared/packages/prismesh-*-linux-amd64 /usr/local/bin/prismesh
        echo 10.88.0.1 registry.example.com >>/etc/hosts
        cp /shared/registry/certificate /etc/ssl/certs/registry.pem'
}

configure_and_start() {
    on "$1" cp "$(keyring_file_for "$1")" .
    case $1 in
        cp-*) follow "$1" manual#configure-a-control-plane-node "ADDRESS=$(address "$1")" ;;
        *) follow "$1" manual#configure-a-worker ;;
    esac
    follow "$1" manual#start-the-agent
}

# install_agents "CONTROL_PLANE..." "WORKER..."
install_agents() {
    step "Configure the agents by hand"
    each "$1 $2" install_package
    make_keyrings
    each "$1" configure_and_start
    each "$2" configure_and_start
    within 30 prints "${2##* }" on cp-1 prismesh peers
}

# enable_nodes "WORKER..." [PAGE#ANCHOR]: the two commands of the install guide, on the control-plane nodes and these workers at once.
enable_nodes() {
    local section=${2-"install#enable-prismesh"}
    step "Install the package, and enable prismesh"
    each "$control_planes $1" install_package
    each "$control_planes $1" enable_patiently "$section"
}

# `enable` has time limits, which a busy machine can exceed. It then undoes its changes. redirect.sh demands success at the first attempt.
enable_patiently() { within 120 output_of "$@"; }

join_by_guide() {
    local commands
    commands=$(output_of cp-1 new-cluster#join-the-other-nodes 2>/dev/null)
    prints '^kubeadm join [^ ]*:7445 ' echo "$commands"
    case $1 in
        cp-*) quietly on "$1" "$(head -1 <<<"$commands")" ;;
        *) quietly on "$1" "$(tail -1 <<<"$commands")" ;;
    esac
}

is_healthy() { within 120 prints 'Errors: 0. Warnings: 0.' output_of "$1" new-cluster#check-each-node; }

clients_use_prismesh() { within 60 uses_prismesh "$1" kubelet && within 90 uses_prismesh "$1" kube-proxy; }

confirm_upgrade() { follow cp-1 new-cluster#upgrade-kubernetes <<<y; }

# upgrade_kubernetes "NODE...": cp-1, and then these nodes.
upgrade_kubernetes() {
    confirm_upgrade
    for node in $1; do
        if [[ $node == cp-* ]]; then wait_for_apiservers "$node"; fi
        quietly on "$node" kubeadm upgrade node --etcd-upgrade=false
    done
}
