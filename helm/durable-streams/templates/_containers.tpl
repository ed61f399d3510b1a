{{/* Pod and container security contexts, following the "restricted" Pod Security Standard. */}}
{{- define "ds.podSecurityContext" -}}
{{ toYaml .Values.podSecurityContext }}
{{- end -}}

{{- define "ds.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end -}}

{{/* Keep serving until load balancers catch up: endpoint removal and pod termination start at the same time. */}}
{{- define "ds.preStop" }}
lifecycle:
  preStop:
    exec:
      command: [sleep, {{ .preStopSeconds | quote }}]
{{- end -}}
