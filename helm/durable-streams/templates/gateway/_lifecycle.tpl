{{- define "ds.gatewayLifecycle" -}}
{{- $scheme := .Values.gateway.tls | ternary "HTTPS" "HTTP" -}}
startupProbe:
  httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 60
livenessProbe:
  httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- include "ds.preStop" .Values.gateway }}
{{- end -}}
