apiVersion: v1
data:
  initial-cluster: rel-durable-streams-0=rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-members
  namespace: ns
---
apiVersion: v1
data:
  durable-streams.toml: "allow-unauthenticated = true\ndata-dir = \"/data\"\ndrain-timeout = \"10s\"\ngrpc = \"0.0.0.0:4438\"\
    \nhttp = \"0.0.0.0:4437\"\nops = \"0.0.0.0:4440\"\npeer = \"0.0.0.0:4439\"\n\n[log]\n  format = \"json\"\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-nodes
  namespace: ns
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
  namespace: ns
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
  namespace: ns
spec:
  ports:
  - appProtocol: kubernetes.io/h2c
    name: grpc
    port: 4438
    targetPort: grpc
  - appProtocol: http
    name: http
    port: 4437
    targetPort: http
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
  type: ClusterIP
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-nodes
  namespace: ns
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 4439
    targetPort: peer
  - appProtocol: kubernetes.io/h2c
    name: grpc
    port: 4438
    targetPort: grpc
  - appProtocol: http
    name: http
    port: 4437
    targetPort: http
  - name: ops
    port: 4440
    targetPort: ops
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
  namespace: ns
spec:
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  serviceName: rel-durable-streams-nodes
  template:
    metadata:
      annotations:
        checksum/config: ca864d7f8cdf20f8b522b561b4f47d49f9730224dbd27128d9ecd87fba3115ac
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        - --config
        - /etc/durable-streams/durable-streams.toml
        command:
        - durable-streams
        env:
        - name: DURABLE_STREAMS_NODE
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: DURABLE_STREAMS_ADVERTISE
          value: $(DURABLE_STREAMS_NODE).rel-durable-streams-nodes.ns.svc.cluster.local
        - name: DURABLE_STREAMS_INITIAL_CLUSTER
          valueFrom:
            configMapKeyRef:
              key: initial-cluster
              name: rel-durable-streams-members
        image: registry.example.com/durable-streams@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
        imagePullPolicy: IfNotPresent
        lifecycle:
          preStop:
            exec:
              command:
              - sleep
              - '5'
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: ops
            scheme: HTTP
          periodSeconds: 10
          timeoutSeconds: 10
        name: node
        ports:
        - containerPort: 4437
          name: http
        - containerPort: 4438
          name: grpc
        - containerPort: 4439
          name: peer
        - containerPort: 4440
          name: ops
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: ops
            scheme: HTTP
          periodSeconds: 2
          timeoutSeconds: 5
        resources:
          limits:
            memory: 6Gi
          requests:
            cpu: 500m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 90
          httpGet:
            path: /livez
            port: ops
            scheme: HTTP
          periodSeconds: 10
          timeoutSeconds: 5
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /etc/durable-streams
          name: config
          readOnly: true
        - mountPath: /tmp
          name: tmp
        workingDir: /tmp
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: default
      terminationGracePeriodSeconds: 55
      volumes:
      - configMap:
          name: rel-durable-streams-nodes
        name: config
      - emptyDir:
          sizeLimit: 64Mi
        name: tmp
  updateStrategy:
    rollingUpdate:
      partition: 0
    type: RollingUpdate
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 5Gi
      storageClassName: ''
