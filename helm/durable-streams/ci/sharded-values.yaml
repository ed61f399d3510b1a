# Two shards with backups, behind gateways that also serve gRPC.
image: {repository: registry.example.com/durable-streams}
auth: {existingSecret: streams-auth}
tls: {existingSecret: streams-tls}
shards: 2
nodes: {antiAffinity: hard}
gateway: {grpc: true}
backup: {enabled: true, repository: s3://backups/streams, restore: latest}
