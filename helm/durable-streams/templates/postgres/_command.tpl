{{/* The scopes of the connector's token, separated by spaces: the main stream, the prefix of the control stream, and the
fixed part of each route. Percent-encoding, which scopes require, also makes the paths safe in a shell. */}}
{{- define "ds.postgresScopes" -}}
{{- $main := trimAll "/" .stream -}}
{{- $paths := list $main (printf "%s/" $main) -}}
{{- range .tables }}{{ with .stream }}{{ $paths = append $paths (trimAll "/" . | splitList "{" | first) }}{{ end }}{{ end -}}
{{- range concat $paths .previousPaths | uniq -}}
{{- $path := urlquery . | replace "%2F" "/" | replace "+" "%20" -}}
{{- printf "create+read+append+delete%s:%s " (ternary "+list" "" (hasSuffix "/" .)) $path -}}
{{- end -}}
{{- end -}}

{{/* The token exists only in the process. After a key rotation, the connector exits and the restart mints a new one.
It has no subject, so that neither a logout nor a full revocation list revokes it. */}}
{{- define "ds.postgresCommand" -}}
{{- if .Values.auth.existingSecret }}
if [ -z "${DURABLE_STREAMS_TOKEN:-}" ]; then
  DURABLE_STREAMS_TOKEN=$(durable-streams token mint --ttl 365d
    {{- range include "ds.postgresScopes" .Values.postgresSync | trim | splitList " " }} \
    --allow {{ . }}
    {{- end }})
  export DURABLE_STREAMS_TOKEN
fi
{{- end }}
exec durable-streams postgres sync --config /etc/durable-streams/postgres.toml \
  --target {{ include "ds.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:4438 \
  --ops '{{ .Values.bindHost }}:4640' --log-format json
{{- end -}}
