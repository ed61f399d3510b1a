{{- if .Values.gateway.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.gatewayName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
data:
  durable-streams.toml: |
    {{- include "ds.gatewayToml" . | nindent 4 }}
{{- end }}
