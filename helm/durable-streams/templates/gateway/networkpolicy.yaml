{{- with .Values.networkPolicy }}
{{- if and .enabled $.Values.gateway.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "{{ include "ds.gatewayName" $ }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  podSelector:
    matchLabels:
      {{- include "ds.gatewaySelectorLabels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}]
      {{- if or .web (include "ds.gatewayIsPrivate" $) }}
      from:
        {{- include "ds.items" (.web | default .clients) | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "ds.jobLabels" $ | nindent 14 }}
      {{- end }}
    {{- /* A rule with an empty `from` would admit everyone. */}}
    {{- if and $.Values.gateway.grpc .clients }}
    - ports: [{port: grpc}]
      from:
        {{- toYaml .clients | nindent 8 }}
    {{- end }}
    - ports: [{port: ops}]
      {{- with .monitoring }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
