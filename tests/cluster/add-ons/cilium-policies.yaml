# The two ways in which Cilium's own policies allow only the API.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api-entity}
spec:
  endpointSelector: {matchLabels: {role: api-entity}}
  egress: [{toEntities: [kube-apiserver]}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api-service}
spec:
  endpointSelector: {matchLabels: {role: api-service}}
  egress: [{toServices: [{k8sService: {serviceName: kubernetes, namespace: default}}]}]
