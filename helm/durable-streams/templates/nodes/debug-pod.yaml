{{- if .Values.nodes.debugPod.enabled }}
{{- range $shard := until (int .Values.shards) }}
{{- $context := set (pick $ "Values" "Release" "Chart") "shard" $shard }}
{{- range $ordinal := until (int $.Values.nodes.replicas) }}
{{- $claim := printf "%s-%d" (include "ds.claimPrefix" $context) $ordinal }}
---
# Mounts a node's volume for offline recovery. See "Recover from the loss of a majority" in docs/operations/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: "{{ include "ds.shardName" $context }}-debug-{{ $ordinal }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- with $.Values.bucket.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "ds.jobLabels" $ | nindent 4 }}
    app.kubernetes.io/component: debug
    {{- include "ds.shardLabels" $context | nindent 4 }}
spec:
  {{- include "ds.maintenancePod" (dict "root" $ "resources" $.Values.nodes.resources "run" "exec sleep 1d" "claim" $claim) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
