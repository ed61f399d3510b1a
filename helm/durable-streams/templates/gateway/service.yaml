{{- if .Values.gateway.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "ds.gatewayName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  {{- with .Values.gateway.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "ds.gatewaySelectorLabels" . | nindent 4 }}
  ports:
    - {name: http, port: {{ .Values.gateway.service.port }}, targetPort: http, appProtocol: {{ ternary "https" "http" .Values.gateway.tls }}}
    {{- if .Values.gateway.grpc }}
    - {name: grpc, port: 4538, targetPort: grpc, appProtocol: {{ ternary "https" "kubernetes.io/h2c" .Values.gateway.tls }}}
    {{- end }}
{{- end }}
