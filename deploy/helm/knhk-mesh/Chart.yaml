apiVersion: v2
name: knhk-mesh
description: One region of a peer-to-peer mesh for AI agents
type: application
version: 0.1.0
appVersion: "0.1.7"
# Agents use their node as a sidecar, which starts before them and stops after them.
kubeVersion: ">=1.29.0-0"
