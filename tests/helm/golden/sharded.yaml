apiVersion: v1
data:
  durable-streams.toml: "allow-unauthenticated = false\ndrain-timeout = \"10s\"\ngrpc = \"0.0.0.0:4538\"\nhttp = \"0.0.0.0:4537\"\
    \nops = \"0.0.0.0:4540\"\ntarget = \"rel-durable-streams.ns.svc.cluster.local:4438\"\ntarget-ca = \"/etc/durable-streams-tls/ca.crt\"\
    \n\n[log]\n  format = \"json\"\n"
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
  namespace: ns
---
apiVersion: v1
data:
  directory: rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-1.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-2.rel-durable-streams-nodes.ns.svc.cluster.local:4439
  initial-cluster: rel-durable-streams-0=rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-1=rel-durable-streams-1.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-2=rel-durable-streams-2.rel-durable-streams-nodes.ns.svc.cluster.local:4439
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    durable-streams/shard: '0'
    durable-streams/shard-count: '2'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-members
  namespace: ns
---
apiVersion: v1
data:
  durable-streams.toml: "allow-unauthenticated = false\ndata-dir = \"/data\"\ndrain-timeout = \"10s\"\ngrpc = \"0.0.0.0:4438\"\
    \nhttp = \"0.0.0.0:4437\"\nops = \"0.0.0.0:4440\"\npeer = \"0.0.0.0:4439\"\n\n[log]\n  format = \"json\"\n\n[tls]\n  cert\
    \ = \"/etc/durable-streams-tls/tls.crt\"\n  key = \"/etc/durable-streams-tls/tls.key\"\n  peer-ca = \"/etc/durable-streams-tls/ca.crt\"\
    \n  peer-cert = \"/etc/durable-streams-tls/tls.crt\"\n  peer-key = \"/etc/durable-streams-tls/tls.key\"\n"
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
apiVersion: v1
data:
  directory: rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-1.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-2.rel-durable-streams-nodes.ns.svc.cluster.local:4439
  initial-cluster: rel-durable-streams-s1-0=rel-durable-streams-s1-0.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-s1-1=rel-durable-streams-s1-1.rel-durable-streams-nodes.ns.svc.cluster.local:4439,rel-durable-streams-s1-2=rel-durable-streams-s1-2.rel-durable-streams-nodes.ns.svc.cluster.local:4439
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    durable-streams/shard: '1'
    durable-streams/shard-count: '2'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-s1-members
  namespace: ns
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
  namespace: ns
spec:
  concurrencyPolicy: Forbid
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/component: backup
        app.kubernetes.io/instance: rel
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: durable-streams
        app.kubernetes.io/version: 0.1.0
        helm.sh/chart: durable-streams-0.1.0
    spec:
      activeDeadlineSeconds: 43200
      backoffLimit: 2
      podFailurePolicy:
        rules:
        - action: FailJob
          onExitCodes:
            operator: In
            values:
            - 5
          onPodConditions: []
      template:
        metadata:
          labels:
            app.kubernetes.io/instance: rel
            app.kubernetes.io/name: durable-streams-job
        spec:
          automountServiceAccountToken: false
          containers:
          - args:
            - "if ! DURABLE_STREAMS_TOKEN=$(durable-streams token mint --allow admin --ttl 1d); then\n  echo \"Continuing\
              \ without a token. To provide one, set DURABLE_STREAMS_TOKEN in backup.extraEnv.\" >&2\nfi\nexport DURABLE_STREAMS_TOKEN\n\
              exec durable-streams admin backup create \"$BACKUP_REPOSITORY\" --target rel-durable-streams-0.rel-durable-streams-nodes.ns.svc.cluster.local:4438,rel-durable-streams.ns.svc.cluster.local:4438\
              \ --keep 14 --rate 50MiB\n"
            command:
            - sh
            - -euc
            env:
            - name: DURABLE_STREAMS_AUTH_FILE
              value: /etc/durable-streams-auth/auth.toml
            - name: DURABLE_STREAMS_CA
              value: /etc/durable-streams-tls/ca.crt
            - name: BACKUP_REPOSITORY
              value: s3://backups/streams
            - name: AWS_ACCESS_KEY_ID
              valueFrom:
                secretKeyRef:
                  key: AWS_ACCESS_KEY_ID
                  name: s3
            - name: AWS_ENDPOINT_URL
              value: https://s3.example.com
            - name: AWS_REGION
              value: eu-central-1
            - name: AWS_SECRET_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  key: AWS_SECRET_ACCESS_KEY
                  name: s3
            - name: DURABLE_STREAMS_BUCKET
              value: s3://history/streams
            image: registry.example.com/durable-streams:0.1.0
            imagePullPolicy: IfNotPresent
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
            - mountPath: /etc/durable-streams-auth
              name: auth
              readOnly: true
            - mountPath: /etc/durable-streams-tls
              name: tls
              readOnly: true
          enableServiceLinks: false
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
              sizeLimit: 2Gi
            name: tmp
          - name: auth
            secret:
              defaultMode: 288
              items:
              - key: auth.toml
                path: auth.toml
              secretName: streams-auth
          - name: tls
            projected:
              defaultMode: 288
              sources:
              - secret:
                  items:
                  - key: ca.crt
                    path: ca.crt
                  name: streams-tls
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
  namespace: ns
spec:
  replicas: 2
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
        checksum/config: 60114a8c8b64fabeb520fe94cf74275ddaff47b3770570fdbe649569a62b9ac5
      labels:
        app.kubernetes.io/component: gateway
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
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
        env:
        - name: DURABLE_STREAMS_AUTH_FILE
          value: /etc/durable-streams-auth/auth.toml
        - name: DURABLE_STREAMS_CA
          value: /etc/durable-streams-tls/ca.crt
        image: registry.example.com/durable-streams:0.1.0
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
        name: gateway
        ports:
        - containerPort: 4537
          name: http
        - containerPort: 4538
          name: grpc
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
            memory: 3Gi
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
        - mountPath: /etc/durable-streams-auth
          name: auth
          readOnly: true
        - mountPath: /etc/durable-streams-tls
          name: tls
          readOnly: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: rel-durable-streams-gateway
      terminationGracePeriodSeconds: 30
      volumes:
      - configMap:
          name: rel-durable-streams-gateway
        name: config
      - emptyDir:
          sizeLimit: 64Mi
        name: tmp
      - name: auth
        secret:
          defaultMode: 288
          secretName: streams-auth
      - name: tls
        projected:
          defaultMode: 288
          sources:
          - secret:
              items:
              - key: ca.crt
                path: ca.crt
              name: streams-tls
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
        - 'durable-streams admin restore "$BACKUP_REPOSITORY" /data --node rel-durable-streams-0 --shards 2 --shard 0

          '
        command:
        - sh
        - -euc
        env:
        - name: BACKUP_REPOSITORY
          value: s3://backups/streams
        - name: AWS_ACCESS_KEY_ID
          valueFrom:
            secretKeyRef:
              key: AWS_ACCESS_KEY_ID
              name: s3
        - name: AWS_ENDPOINT_URL
          value: https://s3.example.com
        - name: AWS_REGION
          value: eu-central-1
        - name: AWS_SECRET_ACCESS_KEY
          valueFrom:
            secretKeyRef:
              key: AWS_SECRET_ACCESS_KEY
              name: s3
        - name: DURABLE_STREAMS_BUCKET
          value: s3://history/streams
        image: registry.example.com/durable-streams:0.1.0
        imagePullPolicy: IfNotPresent
        name: backup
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
        volumeMounts:
        - mountPath: /tmp
          name: tmp
        - mountPath: /data
          name: data
      enableServiceLinks: false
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
          sizeLimit: 2Gi
        name: tmp
      - name: data
        persistentVolumeClaim:
          claimName: data-x2-rel-durable-streams-0
  ttlSecondsAfterFinished: 86400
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
  name: rel-durable-streams-s1-restore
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
        - 'durable-streams admin restore "$BACKUP_REPOSITORY" /data --node rel-durable-streams-s1-0 --shards 2 --shard 1

          '
        command:
        - sh
        - -euc
        env:
        - name: BACKUP_REPOSITORY
          value: s3://backups/streams
        - name: AWS_ACCESS_KEY_ID
          valueFrom:
            secretKeyRef:
              key: AWS_ACCESS_KEY_ID
              name: s3
        - name: AWS_ENDPOINT_URL
          value: https://s3.example.com
        - name: AWS_REGION
          value: eu-central-1
        - name: AWS_SECRET_ACCESS_KEY
          valueFrom:
            secretKeyRef:
              key: AWS_SECRET_ACCESS_KEY
              name: s3
        - name: DURABLE_STREAMS_BUCKET
          value: s3://history/streams
        image: registry.example.com/durable-streams:0.1.0
        imagePullPolicy: IfNotPresent
        name: backup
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
        volumeMounts:
        - mountPath: /tmp
          name: tmp
        - mountPath: /data
          name: data
      enableServiceLinks: false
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
          sizeLimit: 2Gi
        name: tmp
      - name: data
        persistentVolumeClaim:
          claimName: data-x2-rel-durable-streams-s1-0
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
  namespace: ns
spec:
  ingress:
  - ports:
    - port: http
  - from:
    - podSelector:
        matchLabels:
          app: backend
    ports:
    - port: grpc
  - ports:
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
  namespace: ns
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
    ports:
    - port: grpc
    - port: http
  - ports:
    - port: ops
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  policyTypes:
  - Ingress
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
    durable-streams/shard: '0'
    durable-streams/shard-count: '2'
  name: data-x2-rel-durable-streams-0
  namespace: ns
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: rel
    app.kubernetes.io/name: durable-streams
    durable-streams/shard: '1'
    durable-streams/shard-count: '2'
  name: data-x2-rel-durable-streams-s1-0
  namespace: ns
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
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
  namespace: ns
spec:
  automountServiceAccountToken: false
  containers:
  - args:
    - "if ! DURABLE_STREAMS_TOKEN=$(durable-streams token mint --all helm-test/ --ttl 5m); then\n  echo \"Continuing without\
      \ a token. To provide one, set DURABLE_STREAMS_TOKEN in tests.extraEnv.\" >&2\nfi\nexport DURABLE_STREAMS_TOKEN\nstream=helm-test/$(cat\
      \ /proc/sys/kernel/random/uuid)\ndurable-streams create $stream --target \"$GATEWAY_URL\" --content-type text/plain\n\
      durable-streams append $stream \"through the gateway, \" --target \"$GATEWAY_URL\"\ndurable-streams append $stream \"\
      and to the nodes\" --target \"$NODES\"\ntext=$(durable-streams read $stream --target \"$GATEWAY_URL\")\n# Listing fails\
      \ unless every shard answers.\ndurable-streams list helm-test/ --target \"$GATEWAY_URL\"\ndurable-streams delete $stream\
      \ --target \"$NODES\"\ntest \"$text\" = \"through the gateway, and to the nodes\"\necho \"read: $text\"\n"
    command:
    - sh
    - -euc
    env:
    - name: DURABLE_STREAMS_AUTH_FILE
      value: /etc/durable-streams-auth/auth.toml
    - name: DURABLE_STREAMS_CA
      value: /etc/durable-streams-tls/ca.crt
    - name: GATEWAY_URL
      value: http://rel-durable-streams-gateway.ns.svc.cluster.local:80
    - name: NODES
      value: rel-durable-streams.ns.svc.cluster.local:4438
    image: registry.example.com/durable-streams:0.1.0
    imagePullPolicy: IfNotPresent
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
    - mountPath: /etc/durable-streams-auth
      name: auth
      readOnly: true
    - mountPath: /etc/durable-streams-tls
      name: tls
      readOnly: true
  enableServiceLinks: false
  restartPolicy: Never
  securityContext:
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 10001
    runAsNonRoot: true
    runAsUser: 10001
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: rel-durable-streams-gateway
  volumes:
  - emptyDir:
      sizeLimit: 16Mi
    name: tmp
  - name: auth
    secret:
      defaultMode: 288
      items:
      - key: auth.toml
        path: auth.toml
      secretName: streams-auth
  - name: tls
    projected:
      defaultMode: 288
      sources:
      - secret:
          items:
          - key: ca.crt
            path: ca.crt
          name: streams-tls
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
    durable-streams/shard: '0'
    durable-streams/shard-count: '2'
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
      durable-streams/shard: '0'
      durable-streams/shard-count: '2'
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
  namespace: ns
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: gateway
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
  unhealthyPodEvictionPolicy: AlwaysAllow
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
    durable-streams/shard: '1'
    durable-streams/shard-count: '2'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-s1
  namespace: ns
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
      durable-streams/shard: '1'
      durable-streams/shard-count: '2'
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
  - appProtocol: https
    name: grpc
    port: 4438
    targetPort: grpc
  - appProtocol: https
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
    app.kubernetes.io/component: gateway
    app.kubernetes.io/instance: rel
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: durable-streams
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-gateway
  namespace: ns
spec:
  ports:
  - appProtocol: http
    name: http
    port: 80
    targetPort: http
  - appProtocol: kubernetes.io/h2c
    name: grpc
    port: 4538
    targetPort: grpc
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
  namespace: ns
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 4439
    targetPort: peer
  - appProtocol: https
    name: grpc
    port: 4438
    targetPort: grpc
  - appProtocol: https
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
  namespace: ns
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
  name: rel-durable-streams-gateway
  namespace: ns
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
    durable-streams/shard: '0'
    durable-streams/shard-count: '2'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams
  namespace: ns
spec:
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
      durable-streams/shard: '0'
      durable-streams/shard-count: '2'
  serviceName: rel-durable-streams-nodes
  template:
    metadata:
      annotations:
        checksum/config: 053ba80f9794335bd9da5aa6e85b92bbdd854f45f49a5293632e6479efca3d08
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
        durable-streams/shard: '0'
        durable-streams/shard-count: '2'
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: node
                app.kubernetes.io/instance: rel
                app.kubernetes.io/name: durable-streams
                durable-streams/shard: '0'
                durable-streams/shard-count: '2'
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
        - name: DURABLE_STREAMS_SHARDS
          value: '2'
        - name: DURABLE_STREAMS_SHARD
          value: '0'
        - name: DURABLE_STREAMS_DIRECTORY
          valueFrom:
            configMapKeyRef:
              key: directory
              name: rel-durable-streams-members
        - name: DURABLE_STREAMS_MACHINE
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: DURABLE_STREAMS_AUTH_FILE
          value: /etc/durable-streams-auth/auth.toml
        - name: DURABLE_STREAMS_CA
          value: /etc/durable-streams-tls/ca.crt
        - name: AWS_ACCESS_KEY_ID
          valueFrom:
            secretKeyRef:
              key: AWS_ACCESS_KEY_ID
              name: s3
        - name: AWS_ENDPOINT_URL
          value: https://s3.example.com
        - name: AWS_REGION
          value: eu-central-1
        - name: AWS_SECRET_ACCESS_KEY
          valueFrom:
            secretKeyRef:
              key: AWS_SECRET_ACCESS_KEY
              name: s3
        - name: DURABLE_STREAMS_BUCKET
          value: s3://history/streams
        image: registry.example.com/durable-streams:0.1.0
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
            scheme: HTTPS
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
            scheme: HTTPS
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
            scheme: HTTPS
          periodSeconds: 10
          timeoutSeconds: 5
        volumeMounts:
        - mountPath: /data
          name: data-x2
        - mountPath: /etc/durable-streams
          name: config
          readOnly: true
        - mountPath: /tmp
          name: tmp
        - mountPath: /etc/durable-streams-auth
          name: auth
          readOnly: true
        - mountPath: /etc/durable-streams-tls
          name: tls
          readOnly: true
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
      serviceAccountName: rel-durable-streams
      terminationGracePeriodSeconds: 55
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/instance: rel
            app.kubernetes.io/name: durable-streams
            durable-streams/shard: '0'
            durable-streams/shard-count: '2'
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
      - name: auth
        secret:
          defaultMode: 288
          secretName: streams-auth
      - name: tls
        projected:
          defaultMode: 288
          sources:
          - secret:
              items:
              - key: ca.crt
                path: ca.crt
              name: streams-tls
          - secret:
              items:
              - key: tls.crt
                path: tls.crt
              - key: tls.key
                path: tls.key
              name: streams-tls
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
        durable-streams/shard: '0'
        durable-streams/shard-count: '2'
      name: data-x2
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 20Gi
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
    durable-streams/shard: '1'
    durable-streams/shard-count: '2'
    helm.sh/chart: durable-streams-0.1.0
  name: rel-durable-streams-s1
  namespace: ns
spec:
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: rel
      app.kubernetes.io/name: durable-streams
      durable-streams/shard: '1'
      durable-streams/shard-count: '2'
  serviceName: rel-durable-streams-nodes
  template:
    metadata:
      annotations:
        checksum/config: 053ba80f9794335bd9da5aa6e85b92bbdd854f45f49a5293632e6479efca3d08
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: rel
        app.kubernetes.io/name: durable-streams
        durable-streams/shard: '1'
        durable-streams/shard-count: '2'
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: node
                app.kubernetes.io/instance: rel
                app.kubernetes.io/name: durable-streams
                durable-streams/shard: '1'
                durable-streams/shard-count: '2'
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
              name: rel-durable-streams-s1-members
        - name: DURABLE_STREAMS_SHARDS
          value: '2'
        - name: DURABLE_STREAMS_SHARD
          value: '1'
        - name: DURABLE_STREAMS_DIRECTORY
          valueFrom:
            configMapKeyRef:
              key: directory
              name: rel-durable-streams-s1-members
        - name: DURABLE_STREAMS_MACHINE
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: DURABLE_STREAMS_AUTH_FILE
          value: /etc/durable-streams-auth/auth.toml
        - name: DURABLE_STREAMS_CA
          value: /etc/durable-streams-tls/ca.crt
        - name: AWS_ACCESS_KEY_ID
          valueFrom:
            secretKeyRef:
              key: AWS_ACCESS_KEY_ID
              name: s3
        - name: AWS_ENDPOINT_URL
          value: https://s3.example.com
        - name: AWS_REGION
          value: eu-central-1
        - name: AWS_SECRET_ACCESS_KEY
          valueFrom:
            secretKeyRef:
              key: AWS_SECRET_ACCESS_KEY
              name: s3
        - name: DURABLE_STREAMS_BUCKET
          value: s3://history/streams
        image: registry.example.com/durable-streams:0.1.0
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
            scheme: HTTPS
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
            scheme: HTTPS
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
            scheme: HTTPS
          periodSeconds: 10
          timeoutSeconds: 5
        volumeMounts:
        - mountPath: /data
          name: data-x2
        - mountPath: /etc/durable-streams
          name: config
          readOnly: true
        - mountPath: /tmp
          name: tmp
        - mountPath: /etc/durable-streams-auth
          name: auth
          readOnly: true
        - mountPath: /etc/durable-streams-tls
          name: tls
          readOnly: true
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
      serviceAccountName: rel-durable-streams
      terminationGracePeriodSeconds: 55
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/instance: rel
            app.kubernetes.io/name: durable-streams
            durable-streams/shard: '1'
            durable-streams/shard-count: '2'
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
      - name: auth
        secret:
          defaultMode: 288
          secretName: streams-auth
      - name: tls
        projected:
          defaultMode: 288
          sources:
          - secret:
              items:
              - key: ca.crt
                path: ca.crt
              name: streams-tls
          - secret:
              items:
              - key: tls.crt
                path: tls.crt
              - key: tls.key
                path: tls.key
              name: streams-tls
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
        durable-streams/shard: '1'
        durable-streams/shard-count: '2'
      name: data-x2
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 20Gi
