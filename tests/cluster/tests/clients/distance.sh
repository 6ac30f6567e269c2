# The near apiserver is used, and the far ones are not.
# shellcheck disable=SC2154 # The script that sources this file sets the variables.
: "${TEST_BED:?run this with: simulations cluster}"

# serves NODE: ten of ten new connections of worker-2 reach the apiserver of this node, as its certificate shows.
serves() {
    on worker-2 "for i in \$(seq 10); do
        curl -sS --fail --max-time 8 --cacert /shared/ca.crt --resolve $1:7445:127.0.0.1 https://$1:7445/version; done"
}

# zones MS MS MS [PROPERTY...]: the delay in each direction between worker-2 and each control-plane node.
zones() { for n in 1 2 3; do links worker-2 cp-$n delay="${!n}" jitter=0.1 "${@:4}"; done; }

# reconfigure MACHINE EXPRESSION: edits the configuration with sed, and starts the agent without its cache.
reconfigure() { on "$1" "sed -Ei '$2' /etc/prismesh/config.yaml; pkill -KILL -x -u prismesh prismesh; rm -f /var/lib/prismesh/learnt.json; systemctl restart prismesh"; }

step "Zones with round trips of 1, 20 and 80 ms"
zones 0.5 10 40
within 60 serves cp-1

step "Partitions: one direction to the nearest zone, then the other direction to the next one"
link worker-2 cp-1 down
within 5 serves cp-2
link cp-2 worker-2 down
within 5 serves cp-3

step "The zones change places, lose 1% of the packets, and carry 10 Mbit/s"
zones 40 0.5 10 loss=0.01 rate=1250000
within 60 serves cp-2

step "MTU 1280"
zones 10 40 0.5 mtu=1280
each "$control_planes worker-2" on ip link set emulated0 mtu 1280
reconfigure worker-2 ''
within 60 serves cp-3

step "Dual stack"
zones 0.5 10 40
for machine in $control_planes worker-2; do
    ip -netns "$machine" address add "fd99::$(printf %x "$(address "$machine" | cut -d. -f4)")/64" dev emulated0 nodad
done
each "$control_planes" reconfigure '/^apiservers/ s/0\.1(.):6443"/&, "[fd99::N\1]:6443"/; s/N1/b/; s/N2/c/; s/N3/d/'
within 60 ready_apiservers worker-2 6
within 60 serves cp-1

step "IPv6 only"
zones 40 0.5 10
ip -netns worker-2 -4 address flush dev emulated0
each "$control_planes worker-2" reconfigure '/^load-balancers/d; /^apiservers/ s/"10[^"]*", //
    s/^seeds.*/seeds: ["[fd99::b]:7447", "[fd99::c]:7447", "[fd99::d]:7447"]/'
within 60 serves cp-2
within 30 prints ^success finding worker-2 udp
ip -netns worker-2 address add 10.88.0.22/24 dev emulated0
ip -netns worker-2 route add default via 10.88.0.1
links worker-2 all
