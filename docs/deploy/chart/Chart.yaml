apiVersion: v2
name: prismesh
description: A node-local proxy for the Kubernetes API that learns the control plane by gossip
version: 0.1.0
appVersion: "0.1.0"
# The first version that has sidecar containers by default.
kubeVersion: ">=1.29.0-0"
