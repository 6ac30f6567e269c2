# Every setting but the three that agent.yaml has instead of a path, each with another value than its default.
cluster: prod
node: cp-1.example
listen: [127.0.0.1:8445, "[::1]:8445"]
admin: 0.0.0.0:8446
max-connections: 5000
state-dir: /srv/prismesh
gossip-listen: 0.0.0.0:8447
gossip-advertise: 192.0.2.11:9447
seeds:
  - cp.example:8447
  - "[fd00::12]:8447"
keyring: /etc/prismesh/keyring
allow-cidrs: ["10.0.0.0/24", "fd00::/64:8443"]
apiservers: [10.0.0.11:6443, "[fd00::11]:8443"]
local-apiserver: 127.0.0.1:6443
load-balancers: ["api.example:6443", "lb.example:443,server-name=other.example"]
static-endpoints: [10.0.0.14:6443]
service-endpoints: [10.0.0.11:6443, 10.0.0.12:6443]
former-service-endpoints: [10.0.0.13:6443]
evict: false
rebalance-after: 1h30m
redirect: api.example:6443
steer-pods: 10.96.0.1:443
hosts-fallback: false
ca: /etc/prismesh/ca.crt
server-name: api.example
probe-token-file: /etc/prismesh/token
log-format: json
log-level: info,prismesh::gossip=debug
