{{- if .Values.postgresSync.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.postgresName" . }}"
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
      labels:
        {{- with .Values.postgresSync.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- include "ds.postgresSelectorLabels" . | nindent 8 }}
      annotations:
        {{- with .Values.postgresSync.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        checksum/config: {{ include "ds.postgresToml" . | sha256sum | quote }}
    spec:
      serviceAccountName: "{{ include "ds.serviceAccountName" . }}"
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {{- include "ds.podSecurityContext" . | nindent 8 }}
      {{- include "ds.scheduling" (dict "root" . "component" .Values.postgresSync "affinity" (include "ds.postgresAffinity" .)) | nindent 6 }}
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
        {{- include "ds.secretVolumes" . | nindent 8 }}
{{- end }}
