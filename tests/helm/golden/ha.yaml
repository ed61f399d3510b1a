apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
spec:
  dnsNames:
  - streams.example.com
  issuerRef:
    kind: ClusterIssuer
    name: letsencrypt
  secretName: streams-tls
---
apiVersion: v1
data: files/dashboard.json
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    grafana_dashboard: '1'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-dashboard
---
apiVersion: v1
data:
  chart: durable-streams
kind: ConfigMap
metadata:
  name: rel-durable-streams-extra
---
apiVersion: v1
data:
  durable-streams.toml: "allow-unauthenticated = true\ndrain-timeout = \"10s\"\nhttp = \"0.0.0.0:4537\"\nops = \"0.0.0.0:4540\"\
    \npublic-url = \"https://streams.example.com\"\ntarget = \"rel-durable-streams.ns.svc.cluster.local:4438\"\n\n[log]\n\
    \  format = \"json\"\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
---
apiVersion: v1
data:
  initial-cluster: rel-durable-streams-0=rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-1=rel-durable-streams-1.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-2=rel-durable-streams-2.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-3=rel-durable-streams-3.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-4=rel-durable-streams-4.rel-durable-streams-nodes.ns.svc.cluster.local:4439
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
---
apiVersion: v1
data:
  durable-streams.toml: "allow-unauthenticated = true\ndata-dir = \"/data\"\ndrain-timeout = \"10s\"\ngrpc = \"0.0.0.0:4438\"\
    \nhttp = \"0.0.0.0:4437\"\nmemory-budget = \"2GiB\"\nops = \"0.0.0.0:4440\"\npeer = \"0.0.0.0:4439\"\nsse-lifetime = \"\
    90s\"\n\n[log]\n  format = \"json\"\n  level = \"debug\"\n\n[prefixes]\n  [prefixes.\"logs/\"]\n    ttl = \"7d\"\n"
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
---
apiVersion: v1
data:
  postgres.toml: "slot = \"app\"\nstream = \"app/db\"\n\n[[tables]]\n  columns = [\"id\", \"title\", \"state\"]\n  name =\
    \ \"public.todos\"\n  where = \"state <> 'archived'\"\n\n[[tables]]\n  name = \"public.users\"\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: postgres-sync
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-postgres-sync
---
apiVersion: batch/v1
kind: CronJob
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-backup
spec:
  concurrencyPolicy: Forbid
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      activeDeadlineSeconds: 43200
      backoffLimit: 2
      template:
        metadata:
          labels:
            app.kubernetes.io/instance: rel
            app.kubernetes.io/name: durable-streams-job
        spec:
          automountServiceAccountToken: false
          containers:
          - args:
            - 'exec durable-streams admin backup create "$BACKUP_REPOSITORY" --target rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4438,rel-durable-streams.ns.svc.cluster.local:4438
              --keep 14 --rate 50MiB

              '
            command:
            - sh
            - -euc
            env:
            - name: BACKUP_REPOSITORY
              value: /backups/streams
            image: registry.example.com/durable-streams:1.2.3
            imagePullPolicy: Always
            name: backup
            resources:
              limits:
                memory: 256Mi
              requests:
                cpu: 100m
                memory: 256Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            volumeMounts:
            - mountPath: /tmp
              name: tmp
            - mountPath: /backups
              name: backups
          enableServiceLinks: false
          imagePullSecrets:
          - name: registry
          nodeSelector:
            disk: nvme
          priorityClassName: high
          restartPolicy: Never
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          serviceAccountName: rel-durable-streams
          tolerations:
          - effect: NoSchedule
            key: dedicated
            operator: Equal
            value: streams
          volumes:
          - emptyDir:
              sizeLimit: 1Gi
            name: tmp
          - name: backups
            persistentVolumeClaim:
              claimName: backups
  schedule: 17 3 * * *
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
---
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
spec:
  selector:
    matchLabels:
      app.kubernetes.io/component: gateway
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    type: RollingUpdate
  template:
    metadata:
      annotations:
        checksum/config: 6b4d89edc0ae737f3cd46a0cf15ad710edfbde2b67ecea4c27930ee706881764
      labels:
        app.kubernetes.io/component: gateway
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
        team: streams
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: gateway
                  app.kubernetes.io/instance: rel
                  app.kubernetes.io/name: durable-streams
              topologyKey: kubernetes.io/hostname
            weight: 100
      automountServiceAccountToken: false
      containers:
      - args:
        - gateway
        - --config
        - /etc/durable-streams/durable-streams.toml
        command:
        - durable-streams
        image: registry.example.com/durable-streams:1.2.3
        imagePullPolicy: Always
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
        name: gateway
        ports:
        - containerPort: 4537
          name: http
        - containerPort: 4540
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
            memory: 768Mi
          requests:
            cpu: 250m
            memory: 768Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 60
          httpGet:
            path: /livez
            port: ops
            scheme: HTTP
          periodSeconds: 1
          timeoutSeconds: 5
        volumeMounts:
        - mountPath: /etc/durable-streams
          name: config
          readOnly: true
        - mountPath: /tmp
          name: tmp
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      nodeSelector:
        pool: web
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: rel-durable-streams
      terminationGracePeriodSeconds: 30
      volumes:
      - configMap:
          name: rel-durable-streams-gateway
        name: config
      - emptyDir:
          sizeLimit: 64Mi
        name: tmp
---
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/component: postgres-sync
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-postgres-sync
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/component: postgres-sync
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  strategy:
    type: Recreate
  template:
    metadata:
      annotations:
        checksum/config: 35a4664573a350056ee3ef76a7f8459b1eb708f06765da143d2e5ba53423e004
      labels:
        app.kubernetes.io/component: postgres-sync
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: postgres-sync
                  app.kubernetes.io/instance: rel
                  app.kubernetes.io/name: durable-streams
              topologyKey: kubernetes.io/hostname
            weight: 100
      automountServiceAccountToken: false
      containers:
      - args:
        - "exec durable-streams postgres sync --config /etc/durable-streams/postgres.toml \\\n  --target rel-durable-streams.ns.svc.cluster.local:4438\
          \ \\\n  --ops '0.0.0.0:4640' --log-format json\n"
        command:
        - sh
        - -euc
        env:
        - name: STREAM
          value: app/db
        - name: DURABLE_STREAMS_POSTGRES_DSN
          valueFrom:
            secretKeyRef:
              key: uri
              name: app-database
        image: registry.example.com/durable-streams:1.2.3
        imagePullPolicy: Always
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: ops
          periodSeconds: 10
          timeoutSeconds: 5
        name: postgres-sync
        ports:
        - containerPort: 4640
          name: ops
        readinessProbe:
          httpGet:
            path: /readyz
            port: ops
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 250m
            memory: 512Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 30
          httpGet:
            path: /livez
            port: ops
          periodSeconds: 2
        volumeMounts:
        - mountPath: /etc/durable-streams
          name: config
          readOnly: true
        - mountPath: /tmp
          name: tmp
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: rel-durable-streams
      volumes:
      - configMap:
          name: rel-durable-streams-postgres-sync
        name: config
      - emptyDir: {}
        name: tmp
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
spec:
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 300
  maxReplicas: 30
  metrics:
  - resource:
      name: cpu
      target:
        averageUtilization: 70
        type: Utilization
    type: Resource
  minReplicas: 3
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: rel-durable-streams-gateway
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  annotations:
    nginx.ingress.kubernetes.io/proxy-buffering: 'off'
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
spec:
  ingressClassName: nginx
  rules:
  - host: streams.example.com
    http:
      paths:
      - backend:
          service:
            name: rel-durable-streams-gateway
            port:
              name: http
        path: /
        pathType: Prefix
  - host: rel.example.com
    http:
      paths:
      - backend:
          service:
            name: rel-durable-streams-gateway
            port:
              name: http
        path: /
        pathType: Prefix
  tls:
  - hosts:
    - streams.example.com
    secretName: streams-tls
---
apiVersion: batch/v1
kind: Job
metadata:
  labels:
    app.kubernetes.io/component: restore
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-restore
  namespace: ns
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams-job
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - 'exec durable-streams admin restore "$BACKUP_REPOSITORY" /data --node rel-durable-streams-0

          '
        command:
        - sh
        - -euc
        env:
        - name: BACKUP_REPOSITORY
          value: /backups/streams
        image: registry.example.com/durable-streams:1.2.3
        imagePullPolicy: Always
        name: backup
        resources:
          limits:
            memory: 3Gi
          requests:
            cpu: '2'
            memory: 3Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /tmp
          name: tmp
        - mountPath: /data
          name: data
        - mountPath: /backups
          name: backups
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      nodeSelector:
        disk: nvme
      priorityClassName: high
      restartPolicy: Never
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: rel-durable-streams
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: streams
      volumes:
      - emptyDir:
          sizeLimit: 1Gi
        name: tmp
      - name: data
        persistentVolumeClaim:
          claimName: data-rel-durable-streams-0
      - name: backups
        persistentVolumeClaim:
          claimName: backups
  ttlSecondsAfterFinished: 86400
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
spec:
  ingress:
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: ingress-nginx
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams-job
    ports:
    - port: http
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: ops
  podSelector:
    matchLabels:
      app.kubernetes.io/component: gateway
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-nodes
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams
    ports:
    - port: peer
  - from:
    - podSelector:
        matchLabels:
          app: backend
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: gateway
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams-job
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: postgres-sync
          app.kubernetes.io/instance: rel
          app.kubernetes.io/name: durable-streams
    ports:
    - port: grpc
    - port: http
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: ops
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/component: postgres-sync
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-postgres-sync
spec:
  ingress:
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: ops
  podSelector:
    matchLabels:
      app.kubernetes.io/component: postgres-sync
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  policyTypes:
  - Ingress
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    example.com/backup: 'yes'
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
  name: data-rel-durable-streams-0
  namespace: ns
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 200Gi
  storageClassName: fast
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams-job
  name: rel-durable-streams-test
spec:
  automountServiceAccountToken: false
  containers:
  - args:
    - 'stream=helm-test/$(cat /proc/sys/kernel/random/uuid)

      durable-streams create $stream --target "$GATEWAY_URL" --content-type text/plain

      durable-streams append $stream "through the gateway, " --target "$GATEWAY_URL"

      durable-streams append $stream "and to the nodes" --target "$NODES"

      text=$(durable-streams read $stream --target "$GATEWAY_URL")

      durable-streams delete $stream --target "$NODES"

      test "$text" = "through the gateway, and to the nodes"

      echo "read: $text"

      '
    command:
    - sh
    - -euc
    env:
    - name: GATEWAY_URL
      value: http://rel-durable-streams-gateway.ns.svc.cluster.local:80
    - name: NODES
      value: rel-durable-streams.ns.svc.cluster.local:4438
    image: registry.example.com/durable-streams:1.2.3
    imagePullPolicy: Always
    name: append-read
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    volumeMounts:
    - mountPath: /tmp
      name: tmp
  enableServiceLinks: false
  imagePullSecrets:
  - name: registry
  nodeSelector:
    pool: web
  restartPolicy: Never
  securityContext:
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 10001
    runAsNonRoot: true
    runAsUser: 10001
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: rel-durable-streams
  volumes:
  - emptyDir:
      sizeLimit: 16Mi
    name: tmp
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
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: gateway
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
    release: prometheus
  name: rel-durable-streams
spec: files/alerts.yaml
---
apiVersion: v1
kind: Service
metadata:
  annotations:
    example.com/internal: 'true'
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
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
  type: LoadBalancer
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
spec:
  ports:
  - appProtocol: http
    name: http
    port: 80
    targetPort: http
  selector:
    app.kubernetes.io/component: gateway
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
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: ops
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-ops
spec:
  clusterIP: None
  ports:
  - name: ops
    port: 4440
    targetPort: ops
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  labels:
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
    release: prometheus
  name: rel-durable-streams
spec:
  endpoints:
  - interval: 30s
    path: /metrics
    port: ops
    relabelings:
    - action: keep
      regex: gateway
      sourceLabels:
      - __meta_kubernetes_pod_label_app_kubernetes_io_component
  - interval: 30s
    path: /metrics
    port: ops
    relabelings:
    - action: keep
      regex: node
      sourceLabels:
      - __meta_kubernetes_pod_label_app_kubernetes_io_component
  - interval: 30s
    path: /metrics
    port: ops
    relabelings:
    - action: keep
      regex: postgres-sync
      sourceLabels:
      - __meta_kubernetes_pod_label_app_kubernetes_io_component
  jobLabel: app.kubernetes.io/instance
  selector:
    matchLabels:
      app.kubernetes.io/component: ops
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
spec:
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 5
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  serviceName: rel-durable-streams-nodes
  template:
    metadata:
      annotations:
        checksum/config: c198ecebfc3b0e63553c8d987a23515f4be1bac0450272f2143412a4ffe8762f
        example.com/note: 'on'
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
        team: streams
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: node
                app.kubernetes.io/instance: rel
                app.kubernetes.io/name: durable-streams
            topologyKey: kubernetes.io/hostname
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
        - name: TZ
          value: UTC
        image: registry.example.com/durable-streams:1.2.3
        imagePullPolicy: Always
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
            memory: 3Gi
          requests:
            cpu: '2'
            memory: 3Gi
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
      imagePullSecrets:
      - name: registry
      nodeSelector:
        disk: nvme
      priorityClassName: high
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: rel-durable-streams
      terminationGracePeriodSeconds: 55
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: streams
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/instance: rel
            app.kubernetes.io/name: durable-streams
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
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
  - metadata:
      annotations:
        example.com/backup: 'yes'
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
          storage: 200Gi
      storageClassName: fast
