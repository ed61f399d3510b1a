{{- if .Values.backup.enabled }}
{{- $run := printf "%s --keep %d --rate %v" (include "ds.backupCommand" . | trim) (int .Values.backup.keep) .Values.backup.rate }}
{{- if not .Values.backup.verify }}
{{- $run = printf "%s --no-verify" $run }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "{{ include "ds.backupName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: backup
  {{- include "ds.jobAnnotations" . | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      labels:
        {{- include "ds.labels" . | nindent 8 }}
        app.kubernetes.io/component: backup
      {{- include "ds.jobAnnotations" . | nindent 6 }}
    spec:
      backoffLimit: 2
      # Exit code 5 means that only the pruning is incomplete. A retry would push an older backup out.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {operator: In, values: [5]}
            onPodConditions: []  # The schema of Kubernetes 1.27 requires this field.
      activeDeadlineSeconds: 43200
      template:
        metadata:
          {{- include "ds.jobPodMetadata" . | nindent 10 }}
        spec:
          {{- include "ds.maintenancePod" (dict "root" . "resources" .Values.backup.resources "run" $run) | nindent 10 }}
{{- end }}
