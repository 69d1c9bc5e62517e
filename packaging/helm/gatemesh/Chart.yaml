apiVersion: v2
name: gatemesh
description: A cluster of WireGuard gateways
type: application
version: 0.3.0
kubeVersion: ">=1.26.0-0" # for a load balancer with TCP and UDP
