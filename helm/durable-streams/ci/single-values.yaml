# A single node that serves HTTP directly, without gateways.
image: {repository: registry.example.com/durable-streams, digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
auth: {allowUnauthenticated: true}
nodes:
  replicas: 1
  antiAffinity: none
  topologyKey: ""
  persistence: {size: 5Gi, storageClass: "-"}
gateway: {enabled: false}
networkPolicy: {enabled: false}
serviceAccount: {create: false}
