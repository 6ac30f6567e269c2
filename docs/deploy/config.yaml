# An example of /etc/prismesh/config.yaml for an agent that is configured by hand. After `prismesh enable`, the file is optional:
# leave out cluster, keyring, seeds and apiservers. Only root may be able to write the file.
# `man 5 prismesh-config` describes all settings.

# Any name; the same on every node.
cluster: prod
keyring: /etc/prismesh/keyring
# The control-plane nodes; the same on every node.
seeds: ["10.0.0.11:7447", "10.0.0.12:7447", "10.0.0.13:7447"]

# Only on control-plane nodes: where other nodes reach this node's apiserver.
#apiservers: ["10.0.0.11:6443"]

# Optional: used while no apiserver is ready.
#load-balancers: ["api.example.com:6443"]
# Optional: the networks of the apiservers. Other addresses from gossip or the Service are ignored, and the Service's
# addresses inside them need no signature of a control-plane node. So keep the networks narrow.
# Name a port other than 6443, as in "10.0.0.0/24:8443".
#allow-cidrs: ["10.0.0.0/24"]
# Optional: lets Prometheus scrape from another machine.
#admin: 0.0.0.0:7446
