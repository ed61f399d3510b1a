{{/*
The keys that a pod receives. The helpers take a dict: root, auth (the items of the auth Secret: "all", "file" or
none), and keySecret (the Secret with the pod's own certificate and private key, if it has one).
Every pod that connects to the nodes receives the CA certificate. Nodes and gateways reload the files when they change.
*/}}
{{- define "ds.secretMounts" -}}
{{- if and .auth .root.Values.auth.existingSecret }}
- {name: auth, mountPath: /etc/durable-streams-auth, readOnly: true}
{{- end }}
{{- if .root.Values.tls.existingSecret }}
- {name: tls, mountPath: /etc/durable-streams-tls, readOnly: true}
{{- end }}
{{- end -}}

{{- define "ds.secretVolumes" -}}
{{- if and .auth .root.Values.auth.existingSecret }}
- name: auth
  secret:
    secretName: {{ .root.Values.auth.existingSecret | quote }}
    defaultMode: 0440
    {{- if eq .auth "file" }}
    items: [{key: auth.toml, path: auth.toml}]
    {{- end }}
{{- end }}
{{- with .root.Values.tls.existingSecret }}
- name: tls
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ . | quote }}
          items: [{key: ca.crt, path: ca.crt}]
      {{- with $.keySecret }}
      - secret:
          name: {{ . | quote }}
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
      {{- end }}
{{- end }}
{{- end -}}

{{- define "ds.secretEnv" -}}
{{- if and .auth .root.Values.auth.existingSecret }}
- {name: DURABLE_STREAMS_AUTH_FILE, value: /etc/durable-streams-auth/auth.toml}
{{- end }}
{{- if .root.Values.tls.existingSecret }}
- {name: DURABLE_STREAMS_CA, value: /etc/durable-streams-tls/ca.crt}
{{- end }}
{{- end -}}

{{/* The auth items of a client pod. It needs the auth file only to mint a token. The argument is its extraEnv. */}}
{{- define "ds.clientAuth" -}}
{{- if not (include "ds.hasVariable" (dict "env" . "name" "DURABLE_STREAMS_TOKEN")) }}file{{ end -}}
{{- end -}}

{{/* "true" if the list .env defines the variable .name, and otherwise empty. */}}
{{- define "ds.hasVariable" -}}
{{- range .env }}{{ if eq .name $.name }}true{{ end }}{{ end -}}
{{- end -}}

{{/*
Shell commands that mint a client pod's token, unless it has one. Arguments: root, component (its key in the values),
and options (of `token mint`). An auth file without a signing key may still admit anonymous clients or certificates.
*/}}
{{- define "ds.mintToken" -}}
{{- if and .root.Values.auth.existingSecret (include "ds.clientAuth" (get .root.Values .component).extraEnv) }}
if ! DURABLE_STREAMS_TOKEN=$(durable-streams token mint {{ .options }}); then
  echo "Continuing without a token. To provide one, set DURABLE_STREAMS_TOKEN in {{ .component }}.extraEnv." >&2
fi
export DURABLE_STREAMS_TOKEN
{{- end }}
{{- end -}}
