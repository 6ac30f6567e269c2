apiVersion: v2
name: prismesh
description: A node-local proxy for the Kubernetes API that learns the control plane by gossip
# ../packaging/publish sets both versions, and adds the annotation imageDigest.
version: 0.0.0
# The first version that has sidecar containers by default.
kubeVersion: ">=1.29.0-0"
