# Exposed through the Kubernetes Gateway API, on IPv6.
image: {repository: registry.example.com/durable-streams}
auth: {allowUnauthenticated: true}
bindHost: "[::]"
clusterDomain: example.internal
fullnameOverride: streams
httpRoute:
  enabled: true
  parentRefs: [{name: public, namespace: gateways}]
  hostnames: [streams.example.com]
