{{- if and .Values.gateway.enabled .Values.httpRoute.enabled }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: "{{ include "ds.fullname" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  {{- with .Values.httpRoute.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- /* The references spell out the API server's defaults, which Argo CD would report as a difference. */}}
  parentRefs:
    {{- range .Values.httpRoute.parentRefs }}
    - {{ mergeOverwrite (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") . | toJson }}
    {{- end }}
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
        - group: ""
          kind: Service
          name: "{{ include "ds.gatewayName" . }}"
          port: {{ .Values.gateway.service.port }}
          weight: 1
{{- end }}
