{{- with .Values.networkPolicy }}
{{- if and .enabled $.Values.gateway.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "{{ include "ds.gatewayName" $ }}"
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  podSelector:
    matchLabels:
      {{- include "ds.gatewaySelectorLabels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}{{ if $.Values.gateway.grpc }}, {port: grpc}{{ end }}]
      {{- with .web }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "ds.jobLabels" $ | nindent 14 }}
      {{- end }}
    - ports: [{port: ops}]
      {{- with .monitoring }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
