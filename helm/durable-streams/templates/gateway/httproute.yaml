{{- if and .Values.gateway.enabled .Values.httpRoute.enabled }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: "{{ include "ds.fullname" . }}"
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  {{- with .Values.httpRoute.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    {{- toYaml .Values.httpRoute.parentRefs | nindent 4 }}
  {{- with .Values.httpRoute.hostnames }}
  hostnames:
    {{- tpl (toYaml .) $ | nindent 4 }}
  {{- end }}
  rules:
    - matches:
        - path: {type: PathPrefix, value: {{ .Values.httpRoute.path | quote }}}
      timeouts:
        request: {{ .Values.httpRoute.timeout | quote }}
        backendRequest: {{ .Values.httpRoute.timeout | quote }}
      backendRefs:
        - name: "{{ include "ds.gatewayName" . }}"
          port: {{ .Values.gateway.service.port }}
{{- end }}
