{{- if .Values.backup.final }}
{{- $run := printf "%s --final --output json" (include "ds.backupCommand" . | trim) }}
# Seals the deployment and takes its final backup. See "Add shards" in docs/operations/kubernetes.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: "{{ include "ds.fullname" . }}-final-backup"
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: final-backup
  {{- include "ds.jobAnnotations" . | nindent 2 }}
spec:
  # The operator reads the backup's ID from the log, so the Job must have only one pod.
  backoffLimit: 0
  template:
    metadata:
      {{- include "ds.jobPodMetadata" . | nindent 6 }}
    spec:
      {{- include "ds.maintenancePod" (dict "root" . "resources" .Values.backup.resources "run" $run) | nindent 6 }}
{{- end }}
