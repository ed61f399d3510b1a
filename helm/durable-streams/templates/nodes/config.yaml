{{- include "ds.validateValues" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.fullname" . }}-nodes"
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
data:
  durable-streams.toml: |
    {{- include "ds.nodeToml" . | nindent 4 }}
---
{{- /* Separate from the settings, so that scaling up does not restart existing nodes. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.fullname" . }}-members"
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
data:
  initial-cluster: {{ include "ds.initialCluster" . | quote }}
