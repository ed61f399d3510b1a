{{/* Mounts of the Secrets. The processes reload these files when they change. */}}
{{- define "ds.secretMounts" -}}
{{- if .Values.auth.existingSecret }}
- {name: auth, mountPath: /etc/durable-streams-auth, readOnly: true}
{{- end }}
{{- if .Values.tls.existingSecret }}
- {name: tls, mountPath: /etc/durable-streams-tls, readOnly: true}
{{- end }}
{{- end -}}

{{- define "ds.secretVolumes" -}}
{{- with .Values.auth.existingSecret }}
- name: auth
  secret: {secretName: {{ . | quote }}, defaultMode: 0440}
{{- end }}
{{- with .Values.tls.existingSecret }}
- name: tls
  secret: {secretName: {{ . | quote }}, defaultMode: 0440}
{{- end }}
{{- end -}}

{{/* Variables for the servers and for CLI commands in a node's container. Read access to these files grants full access. */}}
{{- define "ds.secretEnv" -}}
{{- if .Values.auth.existingSecret }}
- {name: DURABLE_STREAMS_AUTH_FILE, value: /etc/durable-streams-auth/auth.toml}
{{- end }}
{{- if .Values.tls.existingSecret }}
- {name: DURABLE_STREAMS_CA, value: /etc/durable-streams-tls/ca.crt}
{{- end }}
{{- end -}}
