{{- if .Values.gateway.enabled }}
{{- $keySecret := .Values.gateway.tls | ternary (.Values.gateway.tlsSecret | default .Values.tls.existingSecret) "" }}
{{- $keys := dict "root" . "auth" "all" "keySecret" $keySecret }}
{{- $annotations := dict "checksum/config" (include "ds.gatewayToml" . | sha256sum) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "{{ include "ds.gatewayName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  {{- if not .Values.gateway.autoscaling.enabled }}
  replicas: {{ .Values.gateway.replicas }}
  {{- else }}
  {{- with lookup "apps/v1" "Deployment" .Release.Namespace (include "ds.gatewayName" .) }}
  # Keep the current count. Without it, the Deployment would drop to one replica until the autoscaler reacts.
  replicas: {{ .spec.replicas }}
  {{- end }}
  {{- end }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      {{- include "ds.gatewaySelectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "ds.podMetadata" (dict "root" . "component" .Values.gateway "labels" (include "ds.gatewaySelectorLabels" .) "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "ds.gatewayPod" . | nindent 6 }}
      {{- include "ds.initContainers" .Values.gateway | nindent 6 }}
      containers:
        - name: gateway
          image: {{ include "ds.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [durable-streams]
          args: [gateway, --config, /etc/durable-streams/durable-streams.toml]
          {{- if or .Values.gateway.extraEnv .Values.tls.existingSecret }}
          env:
            {{- include "ds.secretEnv" $keys | nindent 12 }}
            {{- with .Values.gateway.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          ports:
            - {name: http, containerPort: 4537}
            {{- if .Values.gateway.grpc }}
            - {name: grpc, containerPort: 4538}
            {{- end }}
            - {name: ops, containerPort: 4540}
          {{- include "ds.gatewayLifecycle" . | nindent 10 }}
          securityContext:
            {{- include "ds.containerSecurityContext" . | nindent 12 }}
          resources:
            {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/durable-streams, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "ds.secretMounts" $keys | nindent 12 }}
            {{- include "ds.items" .Values.gateway.extraVolumeMounts | nindent 12 }}
      volumes:
        - name: config
          configMap:
            name: "{{ include "ds.gatewayName" . }}"
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- include "ds.secretVolumes" $keys | nindent 8 }}
        {{- include "ds.items" .Values.gateway.extraVolumes | nindent 8 }}
{{- end }}
