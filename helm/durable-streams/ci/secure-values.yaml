# Authentication and TLS everywhere.
image: {repository: registry.example.com/durable-streams}
auth: {existingSecret: streams-auth}
tls: {existingSecret: streams-tls}
gateway:
  tls: true
  config: {cors-origins: ["https://app.example.com"]}
nodes:
  config: {cors-origins: ["https://app.example.com"]}
backup:
  enabled: true
  repository: s3://backups/streams
  extraEnv: [{name: AWS_REGION, value: eu-central-1}]
postgresSync:
  enabled: true
  existingSecret: app-database
  tlsSecret: app-database-ca
  stream: app/db
  tables:
    - {name: public.plans}
    - {name: public.prices, stream: shared/price list}
    - {name: public.orgs, stream: "org/{id}/db"}
    - {name: public.todos, stream: "org/{org_id}/db"}
  previousPaths: [team/]
metrics:
  serviceMonitor: {enabled: true}
