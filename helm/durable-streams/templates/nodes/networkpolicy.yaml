{{- with .Values.networkPolicy }}
{{- if .enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "{{ include "ds.fullname" $ }}-nodes"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  podSelector:
    matchLabels:
      {{- include "ds.nodeSelectorLabels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels:
              {{- include "ds.nodeSelectorLabels" $ | nindent 14 }}
    - ports: [{port: grpc}, {port: http}]
      from:
        {{- include "ds.items" .clients | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "ds.gatewaySelectorLabels" $ | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "ds.nodeSelectorLabels" $ | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "ds.jobLabels" $ | nindent 14 }}
        {{- if $.Values.postgresSync.enabled }}
        - podSelector:
            matchLabels:
              {{- include "ds.postgresSelectorLabels" $ | nindent 14 }}
        {{- end }}
    - ports: [{port: ops}]
      {{- with .monitoring }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
