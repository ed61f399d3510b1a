{{- with $backup := .Values.backup.restore }}
{{- range $shard := until (int $.Values.shards) }}
{{- $context := set (pick $ "Values" "Release" "Chart") "shard" $shard }}
{{- $node := printf "%s-0" (include "ds.shardName" $context) }}
{{- $claim := printf "%s-0" (include "ds.claimPrefix" $context) }}
{{- $backupFlag := eq $backup "latest" | ternary "" (printf " --backup %s" $backup) }}
{{- $countFlag := $.Values.backup.split | ternary "--split-into" "--shards" }}
{{- $shardFlag := eq (int $.Values.shards) 1 | ternary "" (printf " %s %d --shard %d" $countFlag (int $.Values.shards) $shard) }}
{{- $run := printf "durable-streams admin restore \"$BACKUP_REPOSITORY\" /data --node %s%s%s" $node $shardFlag $backupFlag }}
{{- if $.Values.backup.split }}
{{- /* A split asks the old nodes whether they are still sealed. */}}
{{- $run = printf "%s --target %s" $run (include "ds.backupTargets" $) }}
{{- /* A restore refuses a volume that it has completed, so the marker file lets the Job be repeated. */}}
{{- $marker := printf "/data/split-from-%s" $backup }}
{{- $run = printf "if [ ! -e %s ]; then\n  %s\n  touch %s\nfi" $marker $run $marker }}
{{- $run = printf "%s\n%s" (include "ds.mintAdminToken" $) $run | trim }}
{{- end }}
---
# Restores a shard into the volume of its first node; the other nodes then join it.
# See "Restore a backup" and "Add shards" in docs/operations/kubernetes.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (include "ds.shardSelectorLabels" $context | fromYaml) $.Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- with $.Values.nodes.persistence.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "ds.claimSpec" $.Values.nodes.persistence | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: "{{ include "ds.shardName" $context }}-restore"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
    app.kubernetes.io/component: restore
  {{- include "ds.jobAnnotations" $ | nindent 2 }}
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- include "ds.jobPodMetadata" $ | nindent 6 }}
    spec:
      {{- include "ds.maintenancePod" (dict "root" $ "resources" $.Values.nodes.resources "run" $run "claim" $claim "isOffline" (not $.Values.backup.split)) | nindent 6 }}
{{- end }}
{{- end }}
