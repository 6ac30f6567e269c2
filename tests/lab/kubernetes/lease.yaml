# Stands in for the Lease of Kubernetes, which only a complete API server has. Clients use the same paths and the same JSON.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: leases.coordination.k8s.io
  annotations:
    api-approved.kubernetes.io: unapproved, for tests only
spec:
  group: coordination.k8s.io
  scope: Namespaced
  names:
    plural: leases
    kind: Lease
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
