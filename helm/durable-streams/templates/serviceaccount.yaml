{{- /* Separate accounts, so that only the pods that access the bucket get the nodes' cloud identity. */}}
{{- $accounts := list (dict "name" (include "ds.serviceAccountName" .) "values" .Values.serviceAccount) }}
{{- if .Values.gateway.enabled }}
{{- $accounts = append $accounts (dict "name" (include "ds.gatewayServiceAccountName" .) "values" .Values.gateway.serviceAccount) }}
{{- end }}
{{- if .Values.postgresSync.enabled }}
{{- $accounts = append $accounts (dict "name" (include "ds.postgresServiceAccountName" .) "values" .Values.postgresSync.serviceAccount) }}
{{- end }}
{{- range $accounts }}
{{- if .values.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .name | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
  {{- with .values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
