# Two shards with a bucket and backups, behind gateways that also serve gRPC.
image: {repository: registry.example.com/durable-streams}
auth: {existingSecret: streams-auth}
tls: {existingSecret: streams-tls}
shards: 2
nodes: {antiAffinity: hard}
gateway: {grpc: true}
networkPolicy: {clients: [{podSelector: {matchLabels: {app: backend}}}]}
bucket: {url: s3://history/streams, endpoint: "https://s3.example.com", region: eu-central-1, existingSecret: s3}
backup: {enabled: true, repository: s3://backups/streams, restore: latest}
