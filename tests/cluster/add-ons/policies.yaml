# Pods with role=denied may reach nothing. Pods with role=api-only may reach only the apiservers, by their own addresses.
# Pods with role=internet may reach everything except private addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: denied}
spec:
  podSelector: {matchLabels: {role: denied}}
  policyTypes: [Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: api-only}
spec:
  podSelector: {matchLabels: {role: api-only}}
  policyTypes: [Egress]
  egress:
    - to: [{ipBlock: {cidr: 10.88.0.11/32}}, {ipBlock: {cidr: 10.88.0.12/32}}, {ipBlock: {cidr: 10.88.0.13/32}}]
      ports: [{port: 6443}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: internet}
spec:
  podSelector: {matchLabels: {role: internet}}
  policyTypes: [Egress]
  egress:
    - to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]}}]
