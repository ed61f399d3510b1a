# Five nodes, autoscaled gateways, an Ingress with a certificate, and full monitoring.
image: {repository: registry.example.com/durable-streams, tag: "1.2.3", pullPolicy: Always}
imagePullSecrets: [{name: registry}]
auth: {allowUnauthenticated: true}
nodes:
  replicas: 5
  antiAffinity: hard
  config: {memory-budget: 2GiB, sse-lifetime: 90s, log: {level: debug}, prefixes: {logs/: {ttl: 7d}}}
  resources: {requests: {cpu: "2", memory: 3Gi}, limits: {memory: 9Gi}}
  persistence: {size: 200Gi, storageClass: fast, annotations: {example.com/backup: "yes"}}
  podAnnotations: {example.com/note: "on"}
  podLabels: {team: streams}
  tolerations: [{key: dedicated, operator: Equal, value: streams, effect: NoSchedule}]
  nodeSelector: {disk: nvme}
  priorityClassName: high
  extraEnv: [{name: TZ, value: UTC}]
  service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
backup: {enabled: true, repository: /backups/streams, existingClaim: backups, restore: latest}
gateway:
  publicUrl: https://streams.example.com
  autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 30}
  nodeSelector: {pool: web}
  podLabels: {team: streams}
postgresSync:
  enabled: true
  replicas: 2
  existingSecret: app-database
  secretKey: uri
  stream: app/db
  slot: app
  tables:
    - {name: public.todos, columns: [id, title, state], where: "state <> 'archived'"}
    - {name: public.users, stream: "org/{org_id}/db"}
  compact: false
ingress:
  enabled: true
  className: nginx
  annotations: {nginx.ingress.kubernetes.io/proxy-buffering: "off"}
  hosts: ["streams.example.com", "{{ .Release.Name }}.example.com"]
  tls: [{secretName: streams-tls, hosts: [streams.example.com]}]
certificate:
  enabled: true
  secretName: streams-tls
  dnsNames: [streams.example.com]
  issuerRef: {name: letsencrypt, kind: ClusterIssuer}
networkPolicy:
  clients: [{podSelector: {matchLabels: {app: backend}}}]
  web: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}}]
  monitoring: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
metrics:
  serviceMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true}
extraObjects:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: '{{ include "ds.fullname" . }}-extra'}
    data: {chart: "{{ .Chart.Name }}"}
