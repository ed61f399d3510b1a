{{/* Labels and annotations of the pod of a backup or restore Job. */}}
{{- define "ds.jobPodMetadata" -}}
{{- include "ds.podMetadata" (dict "root" . "component" .Values.backup "labels" (include "ds.jobLabels" .) "usesBucket" true) -}}
{{- end -}}

{{/* Prefer the same node every time: backups are incremental only relative to earlier backups of that node. */}}
{{- define "ds.backupTargets" -}}
{{- printf "%s-0.%s:4438,%s.%s.svc.%s:4438" (include "ds.fullname" .) (include "ds.nodeDomain" .) (include "ds.fullname" .) .Release.Namespace .Values.clusterDomain -}}
{{- end -}}

{{- define "ds.mintAdminToken" -}}
{{- include "ds.mintToken" (dict "root" . "component" "backup" "options" "--allow admin --ttl 1d") -}}
{{- end -}}

{{- define "ds.backupCommand" -}}
{{- include "ds.mintAdminToken" . }}
exec durable-streams admin backup create "$BACKUP_REPOSITORY" --target {{ include "ds.backupTargets" . }}
{{- end -}}
