{{/*
The count decides which shard stores a stream, so it can change only while the nodes are stopped, and only to a count
whose volumes exist. Otherwise an empty deployment would start at the clients' addresses.
*/}}
{{- define "ds.validateShardCount" -}}
{{- $conflict := dict -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ds.fullname" .) -}}
{{- if ne (include "ds.shardCountOf" . | int) (int $.Values.shards) }}{{ $conflict = . }}{{ end -}}
{{- else -}}
{{- $selector := include "ds.nodeSelectorLabels" . | fromYaml -}}
{{- $shardsWithClaims := dict -}}
{{- range dig "items" list (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "") -}}
{{- $labels := .metadata.labels | default dict -}}
{{- if deepEqual $selector (pick $labels "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component") -}}
{{- if eq (include "ds.shardCountOf" . | int) (int $.Values.shards) -}}
{{- $_ := set $shardsWithClaims (get $labels "durable-streams/shard") true -}}
{{- else if or (not $conflict) (gt (include "ds.shardCountOf" . | int) (include "ds.shardCountOf" $conflict | int)) -}}
{{- $conflict = . -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if eq (len $shardsWithClaims) (int .Values.shards) }}{{ $conflict = dict }}{{ end -}}
{{- end -}}
{{- with $conflict -}}
{{- $current := include "ds.shardCountOf" . | int -}}
{{- fail (printf "cannot change shards from %d to %d: %s %s exists, and an upgrade does not move streams between shards. Set shards=%d, or follow \"Add shards\" in docs/operations/kubernetes.md. To start from scratch, first uninstall this release and delete its claims" $current (int $.Values.shards) .kind .metadata.name $current) -}}
{{- end -}}
{{- end -}}

{{/* The shard count that a StatefulSet or a claim was created for. */}}
{{- define "ds.shardCountOf" -}}
{{ dig "metadata" "labels" "durable-streams/shard-count" "1" . }}
{{- end -}}

{{- define "ds.validateSplit" -}}
{{- with .Values.backup -}}
{{- /* A lookup finds nothing under `helm template`. */ -}}
{{- if and (or .final .split) (lookup "v1" "Service" $.Release.Namespace (include "ds.fullname" $)) -}}
{{- fail "backup.final and backup.split are only for `helm template`, because their Jobs must run once and in order. Remove them from the values, and follow \"Add shards\" in docs/operations/kubernetes.md" -}}
{{- end -}}
{{- if and (or .final .split) (ne $.Values.nodes.persistence.retentionPolicy.whenDeleted "Retain") -}}
{{- fail "adding shards deletes the StatefulSets, which would delete the old volumes. First upgrade the release with nodes.persistence.retentionPolicy.whenDeleted=Retain" -}}
{{- end -}}
{{- if and .split (has .restore (list "" "latest")) -}}
{{- fail "backup.split needs the ID of the final backup in backup.restore, because any other backup lacks the latest writes. The log of the final-backup Job shows the ID" -}}
{{- end -}}
{{- if and .split (eq (int $.Values.shards) 1) -}}
{{- fail "backup.split needs the new shard count, but shards is 1. Set shards to a multiple of the current count" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Nodes that start on a volume that has not been restored yet would bootstrap an empty shard. */}}
{{- define "ds.validateRestoreJob" -}}
{{- with lookup "batch/v1" "Job" .Release.Namespace (printf "%s-restore" (include "ds.shardName" .)) -}}
{{- if not (dig "status" "succeeded" 0 .) -}}
{{- fail (printf "cannot start the nodes: Job %s has not succeeded (kubectl logs -n %s job/%s). Wait for it or repeat the restore. To abandon the restore, delete its Jobs and their claims" .metadata.name $.Release.Namespace .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
