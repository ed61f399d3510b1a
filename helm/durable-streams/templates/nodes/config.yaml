{{- include "ds.validateValues" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.fullname" . }}-nodes"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
data:
  durable-streams.toml: |
    {{- include "ds.nodeToml" . | nindent 4 }}
{{- /* Separate from the settings, so that scaling up does not restart existing nodes. */}}
{{- range $shard := until (int .Values.shards) }}
{{- with set (pick $ "Values" "Release" "Chart") "shard" $shard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.shardName" . }}-members"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.shardObjectLabels" . | nindent 4 }}
data:
  initial-cluster: {{ include "ds.initialCluster" . | quote }}
  {{- if gt (int .Values.shards) 1 }}
  directory: {{ include "ds.directory" . | quote }}
  {{- end }}
{{- end }}
{{- end }}
