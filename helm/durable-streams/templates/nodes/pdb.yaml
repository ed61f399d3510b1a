{{- range $shard := until (int .Values.shards) }}
{{- with set (pick $ "Values" "Release" "Chart") "shard" $shard }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "{{ include "ds.shardName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.shardObjectLabels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.nodes.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "ds.shardSelectorLabels" . | nindent 6 }}
{{- end }}
{{- end }}
