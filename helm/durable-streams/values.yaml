# What can be set, with what it is unless it is set. `# --` begins what the table in README.md says of a value.

image:
  # -- Where the image is. None is published: build one (`make image`) and push it to where the cluster pulls from.
  repository: ""
  # -- Tag; the chart's appVersion unless set.
  tag: ""
  # -- Digest (`sha256:...`), instead of a tag.
  digest: ""
  # -- When the image is pulled.
  pullPolicy: IfNotPresent
# -- Secrets with which it is pulled, as `[{name: ...}]`.
imagePullSecrets: []

# -- Name of the chart in names of objects.
nameOverride: ""
# -- Name of the release in names of objects. Neither can be changed later: nodes are found by it.
fullnameOverride: ""
# -- Domain of the Kubernetes cluster: nodes find each other by `POD.SERVICE.NAMESPACE.svc.DOMAIN`.
clusterDomain: cluster.local
# -- Address that every listener binds: `[::]` where pods have IPv6 addresses only.
bindHost: "0.0.0.0"

# -- Who pods run as. On OpenShift, which chooses that itself: `{runAsUser: null, runAsGroup: null, fsGroup: null}`.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

auth:
  # -- A Secret whose `auth.toml` says who may do what (docs/security.md). It takes `tls.existingSecret`, too.
  existingSecret: ""
  # -- Or: whoever reaches a listener may read and write. Without either the chart does not install.
  allowUnauthenticated: false

tls:
  # -- A Secret with `tls.crt`, `tls.key` and `ca.crt`, as cert-manager makes. Nodes then speak TLS, and believe in each other by it.
  existingSecret: ""

serviceAccount:
  # -- Whether one is made. Pods get no token of it: nothing here speaks to Kubernetes.
  create: true
  # -- Its name; the release's unless set.
  name: ""
  # -- Annotations of it.
  annotations: {}

nodes:
  # -- How many nodes: 1, 3 or 5. Up: new ones join by themselves. Down: `admin remove` each that goes, first.
  replicas: 3
  # -- Go down to so many replicas, though Kubernetes runs more: those that go were removed with `admin remove`.
  confirmScaleDownTo: 0
  # -- Upgrade though a node is not ready, and the restart of another one takes the majority: where this is what mends it.
  allowUnsafeUpgrade: false
  debugPod:
    # -- `templates/nodes/rescue.yaml` makes a pod with a shell beside the volume of each node. Only for `helm template`: see README.
    enabled: false
  # -- Settings of `durable-streams serve`, as in its TOML file, such as `sse-lifetime: 120s`.
  config: {}
  # -- Time that a node has to finish what is in flight, in seconds, once it is told to end.
  drainSeconds: 10
  # -- It goes on as before for so long first, until no balancer sends anything new.
  preStopSeconds: 5
  # -- More variables of the container.
  extraEnv: []
  resources:
    requests:
      # -- CPU that a node is sure of. There is no limit of it: a node that is throttled loses elections.
      cpu: 500m
      # -- Memory that it is sure of. It needs `memory-budget` (512MiB), 90 MiB, and 24 KiB for each live reader (64 KiB with TLS).
      memory: 1Gi
    limits:
      # -- Memory at which it is ended.
      memory: 1Gi
  persistence:
    # -- Size of the volume of each node. Cannot be changed by an upgrade: see README.
    size: 20Gi
    # -- Its storage class; the cluster's default unless set, and `-` for none.
    storageClass: ""
    # -- How it is mounted.
    accessModes: [ReadWriteOnce]
    # -- Annotations of the claims.
    annotations: {}
    # -- What becomes of the claims when the release, or a replica, goes: Retain or Delete.
    retentionPolicy:
      whenDeleted: Retain
      whenScaled: Retain
  # -- How nodes are kept off each other's machines: soft, hard or none.
  antiAffinity: soft
  # -- Label of machines by which nodes are spread, as far as they can be; empty: not.
  topologyKey: topology.kubernetes.io/zone
  # -- Affinity, instead of what follows from antiAffinity.
  affinity: {}
  # -- Labels that machines must have.
  nodeSelector: {}
  # -- Taints of machines that are borne.
  tolerations: []
  # -- Priority class.
  priorityClassName: ""
  # -- Annotations of pods.
  podAnnotations: {}
  # -- Labels of pods.
  podLabels: {}
  # -- An update reaches only pods with this number or more: to try it on one. New settings reach all: bring those later.
  updatePartition: 0
  # -- A pod counts once it has been ready for so many seconds. Kubernetes before 1.34 does not wait for it here.
  minReadySeconds: 10
  startupProbe:
    # -- How long a start may take, in units of ten seconds: the log is replayed.
    failureThreshold: 90
  # -- Nodes that Kubernetes may stop at once to empty machines. More than 1 of 3 takes the majority.
  maxUnavailable: 1
  service:
    # -- Of the Service for the gRPC client SDK.
    type: ClusterIP
    # -- Annotations of it.
    annotations: {}

backup:
  # -- Whether backups are made by themselves.
  enabled: false
  # -- When, as of cron; in the time zone of Kubernetes, which is mostly UTC.
  schedule: "17 3 * * *"
  # -- Where to: `s3://BUCKET/PREFIX`, set up by extraEnv; or `/backups`, the volume of existingClaim.
  repository: ""
  # -- A claim that is mounted at /backups.
  existingClaim: ""
  # -- So many are kept.
  keep: 14
  # -- So much a second is read, at most: disks of nodes have other work.
  rate: 50MiB
  # -- `newest`, or the id of a backup: `templates/nodes/restore.yaml` makes the first node's volume of it. Only for `helm template`.
  restore: ""
  # -- More variables, such as AWS_ENDPOINT_URL, AWS_REGION, and from a Secret AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  extraEnv: []
  # -- Resources of its container.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 256Mi}

gateway:
  # -- Whether there are gateways: the protocol over HTTP. Nodes answer it too, inside the cluster.
  enabled: true
  # -- How many, where autoscaling is off.
  replicas: 2
  # -- Settings of `durable-streams gateway`, as in its TOML file.
  config: {}
  # -- Whether gateways speak TLS, too, with `tls.existingSecret`. What is in front of them has to be told then.
  tls: false
  # -- The address that browsers use, if requests do not show it (behind an ingress that changes the host or the path).
  publicUrl: ""
  # -- Time that it has to finish what is in flight, in seconds, once it is told to end.
  drainSeconds: 10
  # -- It goes on as before for so long first, until no balancer sends anything new.
  preStopSeconds: 5
  # -- More variables of the container.
  extraEnv: []
  resources:
    requests:
      # -- CPU that a gateway is sure of.
      cpu: 250m
      # -- Memory that it is sure of. It needs `memory-budget` (256MiB), 90 MiB, and 24 KiB for each live reader (64 KiB with TLS).
      memory: 768Mi
    limits:
      # -- Memory at which it is ended.
      memory: 768Mi
  autoscaling:
    # -- Whether their number follows the load.
    enabled: false
    # -- At least so many.
    minReplicas: 2
    # -- At most so many.
    maxReplicas: 10
    # -- CPU that they shall use, in percent of what they are sure of.
    targetCPUUtilizationPercentage: 70
    # -- Seconds of less load before one goes: its live readers all move.
    scaleDownSeconds: 300
  # -- Gateways that Kubernetes may stop at once to empty machines.
  maxUnavailable: 1
  service:
    # -- Of the Service for HTTP.
    type: ClusterIP
    # -- Its port.
    port: 80
    # -- Annotations of it.
    annotations: {}
  # -- Affinity; unless set, they are kept off each other's machines as far as they can be.
  affinity: {}
  # -- Labels that machines must have.
  nodeSelector: {}
  # -- Taints of machines that are borne.
  tolerations: []
  # -- Priority class.
  priorityClassName: ""
  # -- Annotations of pods.
  podAnnotations: {}
  # -- Labels of pods.
  podLabels: {}

ingress:
  # -- Whether there is an Ingress to the gateways. It must not gather what leaves, and wait 60 s at least: see README.
  enabled: false
  # -- Its class.
  className: ""
  # -- Annotations of it.
  annotations: {}
  # -- Host names.
  hosts: []
  # -- Path below which requests go to the gateways.
  path: /
  # -- As in an Ingress: `[{secretName: ..., hosts: [...]}]`.
  tls: []

httpRoute:
  # -- Whether there is an HTTPRoute (Gateway API) to the gateways.
  enabled: false
  # -- Gateways that it is part of, as in an HTTPRoute.
  parentRefs: []
  # -- Host names.
  hostnames: []
  # -- Path below which requests go to the gateways.
  path: /
  # -- Longer than the longest live read (`sse-lifetime`).
  timeout: 120s
  # -- Annotations of it.
  annotations: {}

certificate:
  # -- Whether cert-manager makes a certificate for the ingress (name its secret in `ingress.tls`).
  enabled: false
  # -- Secret into which it is put; the release's name and `-tls` unless set.
  secretName: ""
  # -- Names that it is for.
  dnsNames: []
  # -- Who issues it, as in a Certificate: `{name: ..., kind: ClusterIssuer}`.
  issuerRef: {}

networkPolicy:
  # -- Whether who reaches a pod is restricted. Only nodes of the release reach each other's peer listener.
  enabled: true
  # -- Who reaches the nodes' gRPC and HTTP beside the gateways, as `from` of a rule; nobody named: whoever is in the cluster.
  clients: []
  # -- Who reaches the gateways, likewise.
  web: []
  # -- Who reaches /metrics and the probes, likewise.
  monitoring: []

metrics:
  serviceMonitor:
    # -- Whether the Prometheus operator is told to read /metrics of every pod.
    enabled: false
    # -- How often.
    interval: 15s
    # -- Labels by which a Prometheus finds it.
    labels: {}
  prometheusRule:
    # -- Whether the alerts of files/alerts.yaml are given to the Prometheus operator.
    enabled: false
    # -- Labels by which a Prometheus finds them.
    labels: {}
  dashboard:
    # -- Whether files/dashboard.json is put into a ConfigMap, for Grafana's sidecar.
    enabled: false
    # -- Labels by which the sidecar finds it.
    labels:
      grafana_dashboard: "1"

# -- More objects, each a map or a text, in which templates are filled in.
extraObjects: []
