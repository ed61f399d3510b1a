{{/* The options of `token mint` for the connector, one line for each path: the main stream, the prefix of the control
stream, and the fixed part of each route. A path is quoted for the shell, and `$` is doubled for Kubernetes. */}}
{{- define "ds.postgresTokenOptions" -}}
{{- $main := trimAll "/" .stream -}}
{{- $paths := list $main (printf "%s/" $main) -}}
{{- range .tables }}{{ with .stream }}{{ $paths = append $paths (trimAll "/" . | splitList "{" | first) }}{{ end }}{{ end -}}
{{- range concat $paths .previousPaths | uniq -}}
{{- $path := replace "'" "'\\''" . | replace "$" "$$" | squote }} \
    --create={{ $path }} --read={{ $path }} --append={{ $path }} --delete={{ $path }}
{{- if hasSuffix "/" . }} --list={{ $path }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The token exists only in the process. After a key rotation, the connector exits and the restart mints a new one.
It has no subject, so that neither a logout nor a full revocation list revokes it. */}}
{{- define "ds.postgresCommand" -}}
{{- $options := printf "--ttl 365d%s" (include "ds.postgresTokenOptions" .Values.postgresSync) -}}
{{- include "ds.mintToken" (dict "root" . "component" "postgresSync" "options" $options) }}
exec durable-streams postgres sync --config /etc/durable-streams/postgres.toml \
  --target {{ include "ds.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:4438 \
  --ops '{{ .Values.bindHost }}:4640' --log-format json
{{- end -}}
