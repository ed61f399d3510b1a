{{- if .Values.nodes.debugPod.enabled }}
{{- range $shard := until (int .Values.shards) }}
{{- $context := set (pick $ "Values" "Release" "Chart") "shard" $shard }}
{{- $labels := printf "%s\napp.kubernetes.io/component: debug%s" (include "ds.jobLabels" $) (include "ds.shardLabels" $context) }}
{{- range $ordinal := until (int $.Values.nodes.replicas) }}
{{- $claim := printf "%s-%d" (include "ds.claimPrefix" $context) $ordinal }}
---
# Mounts a node's volume for offline recovery. See "Recover from the loss of a majority" in docs/operations/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: "{{ include "ds.shardName" $context }}-debug-{{ $ordinal }}"
  namespace: {{ $.Release.Namespace | quote }}
  {{- include "ds.podMetadata" (dict "root" $ "component" $.Values.backup "labels" $labels "usesBucket" true) | nindent 2 }}
spec:
  {{- include "ds.maintenancePod" (dict "root" $ "resources" $.Values.nodes.resources "run" "exec sleep 1d" "claim" $claim "isOffline" true) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
