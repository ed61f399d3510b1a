{{- if .Values.postgresSync.enabled }}
{{- $keys := dict "root" . "auth" (include "ds.clientAuth" .Values.postgresSync.extraEnv) }}
{{- $annotations := dict "checksum/config" (include "ds.postgresToml" . | sha256sum) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.postgresName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: postgres-sync
data:
  postgres.toml: |
    {{- include "ds.postgresToml" . | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "{{ include "ds.postgresName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: postgres-sync
spec:
  replicas: {{ .Values.postgresSync.replicas }}
  # A rolling update would never finish: a connector exits while the active one has another configuration.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "ds.postgresSelectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "ds.podMetadata" (dict "root" . "component" .Values.postgresSync "labels" (include "ds.postgresSelectorLabels" .) "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: "{{ include "ds.postgresServiceAccountName" . }}"
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {{- include "ds.podSecurityContext" . | nindent 8 }}
      {{- include "ds.scheduling" (dict "root" . "component" .Values.postgresSync "affinity" (include "ds.postgresAffinity" .)) | nindent 6 }}
      {{- include "ds.initContainers" .Values.postgresSync | nindent 6 }}
      containers:
        - {{ include "ds.postgresContainer" . | indent 10 | trim }}
      volumes:
        - name: config
          configMap:
            name: "{{ include "ds.postgresName" . }}"
        - name: tmp
          emptyDir: {}
        {{- with .Values.postgresSync.tlsSecret }}
        - name: postgres-tls
          secret: {secretName: {{ . | quote }}, defaultMode: 0440}
        {{- end }}
        {{- include "ds.secretVolumes" $keys | nindent 8 }}
        {{- include "ds.items" .Values.postgresSync.extraVolumes | nindent 8 }}
{{- end }}
