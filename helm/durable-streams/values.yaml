# Default values. Comments that start with `# --` generate the values table in README.md.

image:
  # -- Image repository (required). To use your own image, build it with `make image` and push it to your registry.
  repository: ""
  # -- Image tag. Defaults to the chart's appVersion.
  tag: ""
  # -- Image digest (`sha256:...`). Takes precedence over the tag.
  digest: ""
  # -- Image pull policy.
  pullPolicy: IfNotPresent
# -- Image pull secrets, as `[{name: ...}]`.
imagePullSecrets: []

# -- Overrides the chart name in resource names. Cannot be changed after installation.
nameOverride: ""
# -- Overrides the resource name prefix. Cannot be changed after installation, because node addresses derive from it.
fullnameOverride: ""
# -- DNS domain of the Kubernetes cluster. Nodes reach each other at `POD.SERVICE.NAMESPACE.svc.DOMAIN`.
clusterDomain: cluster.local
# -- Bind address of all listeners. Use `[::]` on IPv6-only clusters.
bindHost: "0.0.0.0"
# -- Additional labels for all objects and pods. They are not added to selectors or to the StatefulSets' claim templates,
# which are immutable.
commonLabels: {}

# -- Security context of all pods. OpenShift assigns IDs itself, so there set `{runAsUser: null, runAsGroup: null,
# fsGroup: null}`.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

auth:
  # -- Name of a Secret that holds the access policy as `auth.toml` (docs/operations/auth-file.md). Requires `tls.existingSecret`.
  existingSecret: ""
  # -- Disable authentication: any client that can connect may read and write. Set either this or `auth.existingSecret`.
  allowUnauthenticated: false

tls:
  # -- Name of a Secret with `tls.crt`, `tls.key` and `ca.crt` (cert-manager's layout). Enables TLS on nodes and mutual
  # TLS between them.
  existingSecret: ""

serviceAccount:
  # -- Create a ServiceAccount for the nodes and for the backup, restore and debug pods. Its token is not mounted,
  # because no pod calls the Kubernetes API.
  create: true
  # -- ServiceAccount name. Defaults to the release's full name, or to `default` if `create` is false.
  name: ""
  # -- ServiceAccount annotations, such as `eks.amazonaws.com/role-arn` for workload identity.
  annotations: {}

# -- Number of shards (docs/operations/sharding.md). Each is a StatefulSet of `nodes.replicas` pods. To increase it,
# follow "Add shards" in docs/operations/kubernetes.md.
shards: 1

nodes:
  # -- Number of nodes in each shard: 1, 3 or 5. New nodes join automatically. Before scaling down, run `admin remove`
  # for each departing node.
  replicas: 3
  # -- Set to the new replica count to confirm that the departing nodes were removed with `admin remove`. Reset to 0
  # before scaling up.
  confirmScaleDownTo: 0
  # -- Allow an upgrade that loses quorum because a node is already down. Use it only if the upgrade is what fixes that
  # node.
  allowUnsafeUpgrade: false
  debugPod:
    # -- Render one pod per node that mounts its volume, for offline recovery. Use only with `helm template`; see
    # docs/operations/kubernetes.md.
    enabled: false
  # -- Settings of `durable-streams serve`, named as in its TOML file, for example `sse-lifetime: 120s`.
  config: {}
  # -- Seconds that in-flight requests get to finish after SIGTERM.
  drainSeconds: 10
  # -- Seconds to keep serving before SIGTERM, so that load balancers stop sending new requests first.
  preStopSeconds: 5
  # -- Additional environment variables for the node container.
  extraEnv: []
  # -- Additional volumes for node pods.
  extraVolumes: []
  # -- Additional volume mounts for the node container.
  extraVolumeMounts: []
  # -- Init containers for node pods.
  initContainers: []
  resources:
    requests:
      # -- CPU request. There is deliberately no CPU limit, because a throttled node misses heartbeats and causes
      # elections.
      cpu: 500m
      # -- Memory request. Allow `memory-budget` (512MiB) plus 218 MiB, plus 24 KiB per live reader (64 KiB with TLS).
      memory: 1Gi
    limits:
      # -- Memory limit. It should cover the ceiling that `durable-streams config check` prints.
      memory: 6Gi
  persistence:
    # -- Size of each node's volume. An upgrade cannot change it; see docs/operations/kubernetes.md.
    size: 20Gi
    # -- StorageClass of the volumes. Empty selects the cluster's default, and `-` disables dynamic provisioning.
    storageClass: ""
    # -- Access modes of the volumes.
    accessModes: [ReadWriteOnce]
    # -- PersistentVolumeClaim annotations.
    annotations: {}
    # -- Whether to Retain or Delete PersistentVolumeClaims on uninstall and on scale-down.
    retentionPolicy:
      whenDeleted: Retain
      whenScaled: Retain
  # -- Pod anti-affinity that keeps the nodes of a shard on separate hosts: soft, hard or none.
  antiAffinity: soft
  # -- Topology key across which the pods of a shard are spread, on a best-effort basis. Empty disables the constraint.
  topologyKey: topology.kubernetes.io/zone
  # -- Affinity for node pods. Overrides `antiAffinity`.
  affinity: {}
  # -- Node selector for node pods.
  nodeSelector: {}
  # -- Tolerations for node pods.
  tolerations: []
  # -- PriorityClass of node pods.
  priorityClassName: ""
  # -- Additional annotations for node pods.
  podAnnotations: {}
  # -- Additional labels for node pods.
  podLabels: {}
  # -- Update only pods with at least this ordinal, for canary rollouts. Config changes reach all pods, so roll those
  # out afterwards.
  updatePartition: 0
  # -- Seconds that a pod must be ready before a rolling update continues. Kubernetes before 1.34 ignores it for this
  # StatefulSet.
  minReadySeconds: 10
  startupProbe:
    # -- Number of failed startup probes, 10 seconds apart, before a restart. It must allow enough time for log replay.
    failureThreshold: 90
  # -- PodDisruptionBudget of each shard. With three nodes, a value above 1 allows loss of quorum.
  maxUnavailable: 1
  service:
    # -- Type of the Service that SDK clients connect to.
    type: ClusterIP
    # -- Service annotations.
    annotations: {}

bucket:
  # -- Bucket for old data, as `s3://BUCKET/PREFIX` (docs/operations/bucket.md). Empty keeps all data on the volumes.
  url: ""
  # -- URL of an S3-compatible store. Empty selects Amazon S3.
  endpoint: ""
  # -- Region of the bucket.
  region: ""
  # -- Name of a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Leave it empty to use workload
  # identity.
  existingSecret: ""
  # -- Additional labels for all pods that access the bucket, if your workload identity selects pods by label.
  podLabels: {}

backup:
  # -- Create a CronJob that takes scheduled backups.
  enabled: false
  # -- Cron schedule, in the time zone of the Kubernetes control plane (usually UTC).
  schedule: "17 3 * * *"
  # -- Backup repository: `s3://BUCKET/PREFIX` (configure access in `extraEnv`), or a path under `/backups` (requires
  # `existingClaim`).
  repository: ""
  # -- Name of a PersistentVolumeClaim to mount at /backups.
  existingClaim: ""
  # -- Number of backups to retain.
  keep: 14
  # -- Maximum read rate per second of scheduled backups, to limit the impact on the node's disk.
  rate: 50MiB
  # -- Whether scheduled backups read the stored files that they reuse, and repair damaged ones.
  verify: true
  # -- Backup to restore into the volume of each shard's first node: `latest` or a backup ID. Use only with
  # `helm template`; see docs/operations/kubernetes.md.
  restore: ""
  # -- Render a Job that stops all writes and takes a final backup. Use only with `helm template`; see "Add shards" in
  # docs/operations/kubernetes.md.
  final: false
  # -- Split the backup that `restore` names into `shards` shards. Use only with `helm template`.
  split: false
  # -- Additional environment variables, such as BACKUP_AWS_ENDPOINT_URL, BACKUP_AWS_REGION, BACKUP_AWS_ACCESS_KEY_ID
  # and BACKUP_AWS_SECRET_ACCESS_KEY for the repository. AWS_* variables also override those from `bucket`. Set
  # DURABLE_STREAMS_TOKEN here if the auth file has no signing key.
  extraEnv: []
  # -- Additional volumes for backup, restore and debug pods.
  extraVolumes: []
  # -- Additional volume mounts for the container of those pods.
  extraVolumeMounts: []
  # -- Init containers for backup, restore and debug pods.
  initContainers: []
  # -- Additional annotations for backup, restore and debug pods.
  podAnnotations: {}
  # -- Additional labels for backup, restore and debug pods.
  podLabels: {}
  # -- Annotations of the CronJob and of all backup and restore Jobs.
  jobAnnotations: {}
  # -- Resources of the backup container.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 256Mi}

gateway:
  # -- Deploy stateless HTTP gateways. Nodes also serve the HTTP API inside the cluster.
  enabled: true
  # -- Number of gateways. Ignored if autoscaling is enabled.
  replicas: 2
  # -- Settings of `durable-streams gateway`, named as in its TOML file.
  config: {}
  # -- Also serve gRPC on port 4538 of the gateways' Service, for SDK clients that cannot reach the nodes. List them in
  # `networkPolicy.clients`.
  grpc: false
  # -- Serve HTTPS on the gateways. The ingress must then use HTTPS for its backend.
  tls: false
  # -- Name of a Secret with the gateways' own `tls.crt` and `tls.key`. Defaults to `tls.existingSecret`, which gives
  # the gateways the nodes' private key. Their own certificate must share no name with the nodes' certificate. The
  # ServiceMonitor expects it to have the full DNS name of the gateways' Service, and to be from the nodes' CA.
  tlsSecret: ""
  # -- External base URL. Set it if the ingress rewrites the host or the path.
  publicUrl: ""
  # -- Seconds that in-flight requests get to finish after SIGTERM.
  drainSeconds: 10
  # -- Seconds to keep serving before SIGTERM, so that load balancers stop sending new requests first.
  preStopSeconds: 5
  # -- Additional environment variables for the gateway container. Set DURABLE_STREAMS_TOKEN here if the auth file has
  # no signing key.
  extraEnv: []
  # -- Additional volumes for gateway pods.
  extraVolumes: []
  # -- Additional volume mounts for the gateway container.
  extraVolumeMounts: []
  # -- Init containers for gateway pods.
  initContainers: []
  serviceAccount:
    # -- Create a ServiceAccount for the gateways and the test pod.
    create: true
    # -- ServiceAccount name. Defaults to the release's full name plus `-gateway`, or to `default` if `create` is false.
    name: ""
    # -- ServiceAccount annotations.
    annotations: {}
  resources:
    requests:
      # -- CPU request.
      cpu: 250m
      # -- Memory request. Allow `memory-budget` (256MiB) plus 218 MiB, plus 24 KiB per live reader (64 KiB with TLS).
      memory: 768Mi
    limits:
      # -- Memory limit. It should cover the ceiling that `durable-streams config check-gateway` prints.
      memory: 3Gi
  autoscaling:
    # -- Create a HorizontalPodAutoscaler for the gateways.
    enabled: false
    # -- Minimum number of gateways.
    minReplicas: 2
    # -- Maximum number of gateways.
    maxReplicas: 10
    # -- Target CPU utilization, as a percentage of the CPU request.
    targetCPUUtilizationPercentage: 70
    # -- Scale-down stabilization window. Removing a gateway forces all its live readers to reconnect.
    scaleDownSeconds: 300
  # -- PodDisruptionBudget of the gateways, as a number or a percentage.
  maxUnavailable: 1
  service:
    # -- Type of the gateways' Service.
    type: ClusterIP
    # -- Service port.
    port: 80
    # -- Service annotations.
    annotations: {}
  # -- Affinity for gateway pods. Defaults to soft anti-affinity across hosts.
  affinity: {}
  # -- Node selector for gateway pods.
  nodeSelector: {}
  # -- Tolerations for gateway pods.
  tolerations: []
  # -- PriorityClass of gateway pods.
  priorityClassName: ""
  # -- Additional annotations for gateway pods.
  podAnnotations: {}
  # -- Additional labels for gateway pods.
  podLabels: {}

postgresSync:
  # -- Deploy a connector that syncs PostgreSQL tables to streams; see docs/operations/postgres.md.
  enabled: false
  # -- Number of connectors. One is active, and the others are standbys.
  replicas: 1
  # -- Name of the Secret that holds the PostgreSQL connection string (DSN).
  existingSecret: ""
  # -- Key of the DSN in that Secret.
  secretKey: dsn
  # -- Name of a Secret to mount at /etc/postgres-tls, for the DSN's `sslrootcert`, `sslcert` and `sslkey`.
  tlsSecret: ""
  # -- Path of the main stream, which receives the tables that have no `stream` of their own.
  stream: ""
  # -- Name of the replication slot and the publication. Defaults to a name derived from `stream`.
  slot: ""
  # -- Tables to sync, as in the connector's TOML file, for example `[{name: public.todos, stream: "org/{org_id}/db"}]`.
  tables: []
  # -- Enable compaction on the streams, so that new readers load little more than the current rows.
  compact: true
  # -- Prefixes (such as `org/`) or paths of routes that you have removed. The token covers them, so that their rows can be deleted.
  previousPaths: []
  # -- Additional environment variables. Set DURABLE_STREAMS_TOKEN here if the auth file has no signing key.
  extraEnv: []
  # -- Additional volumes for connector pods.
  extraVolumes: []
  # -- Additional volume mounts for the connector container.
  extraVolumeMounts: []
  # -- Init containers for connector pods.
  initContainers: []
  serviceAccount:
    # -- Create a ServiceAccount for the connectors.
    create: true
    # -- ServiceAccount name. Defaults to the release's full name plus `-postgres-sync`, or to `default` if `create` is false.
    name: ""
    # -- ServiceAccount annotations.
    annotations: {}
  # -- Resources of the connector container.
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 512Mi}
  # -- Node selector for connector pods.
  nodeSelector: {}
  # -- Tolerations for connector pods.
  tolerations: []
  # -- PriorityClass of connector pods.
  priorityClassName: ""
  # -- Additional annotations for connector pods.
  podAnnotations: {}
  # -- Additional labels for connector pods.
  podLabels: {}

tests:
  # -- Additional environment variables for the pod of `helm test`. Set DURABLE_STREAMS_TOKEN here if the auth file has
  # no signing key.
  extraEnv: []
  # -- Additional volumes for the test pod.
  extraVolumes: []
  # -- Additional volume mounts for the test container.
  extraVolumeMounts: []
  # -- Init containers for the test pod.
  initContainers: []
  # -- Additional annotations for the test pod.
  podAnnotations: {}
  # -- Additional labels for the test pod.
  podLabels: {}

ingress:
  # -- Create an Ingress for the gateways. Disable response buffering and set a read timeout above 60 s; see
  # docs/operations/kubernetes.md.
  enabled: false
  # -- IngressClass name.
  className: ""
  # -- Ingress annotations.
  annotations: {}
  # -- Host names of the Ingress.
  hosts: []
  # -- Path prefix that is routed to the gateways.
  path: /
  # -- Ingress TLS configuration, as `[{secretName: ..., hosts: [...]}]`.
  tls: []

httpRoute:
  # -- Create an HTTPRoute (Gateway API) for the gateways.
  enabled: false
  # -- Gateway API Gateways that the route attaches to.
  parentRefs: []
  # -- Host names of the route.
  hostnames: []
  # -- Path prefix that is routed to the gateways.
  path: /
  # -- Request timeout. Must exceed the longest live read (`sse-lifetime`).
  timeout: 120s
  # -- HTTPRoute annotations.
  annotations: {}

certificate:
  # -- Create a cert-manager Certificate for the Ingress. Reference its Secret in `ingress.tls`.
  enabled: false
  # -- Secret that stores the certificate. Defaults to the release's full name plus `-tls`.
  secretName: ""
  # -- DNS names of the certificate.
  dnsNames: []
  # -- Issuer of the certificate, as `{name: ..., kind: ClusterIssuer}`.
  issuerRef: {}

networkPolicy:
  # -- Create NetworkPolicies. Only this release's nodes can then reach the peer port.
  enabled: true
  # -- NetworkPolicy `from` entries for your backends, which may reach the nodes' gRPC and HTTP ports and the gateways'
  # gRPC port. Empty allows only the release's own pods.
  clients: []
  # -- NetworkPolicy `from` entries for the gateways' HTTP port. Empty allows all if authentication is enabled or the
  # chart exposes the gateways, and otherwise only `networkPolicy.clients`.
  web: []
  # -- NetworkPolicy `from` entries for the ops port (metrics and probes). Empty allows all.
  monitoring: []

metrics:
  serviceMonitor:
    # -- Create a Prometheus Operator ServiceMonitor that scrapes all nodes, gateways and connectors.
    enabled: false
    # -- Scrape interval.
    interval: 15s
    # -- Additional labels, to match your Prometheus `serviceMonitorSelector`.
    labels: {}
  prometheusRule:
    # -- Create a PrometheusRule with the alerts in files/alerts.yaml.
    enabled: false
    # -- Additional labels, to match your Prometheus `ruleSelector`.
    labels: {}
  dashboard:
    # -- Create a ConfigMap with files/dashboard.json for Grafana's dashboard sidecar.
    enabled: false
    # -- Labels that the Grafana sidecar selects on.
    labels:
      grafana_dashboard: "1"

# -- Additional Kubernetes objects to deploy. Each is a map or a string, and is rendered as a template.
# The namespace defaults to that of the release.
extraObjects: []
