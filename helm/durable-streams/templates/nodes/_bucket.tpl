{{/* Variables that give a container access to the bucket. Arguments: root, overrides (its extraEnv), and optionally omitCredentials. */}}
{{- define "ds.bucketEnv" -}}
{{- $bucket := .root.Values.bucket -}}
{{- if $bucket.url -}}
{{- $sources := dict "DURABLE_STREAMS_BUCKET" (dict "value" $bucket.url) -}}
{{- with $bucket.endpoint }}{{ $_ := set $sources "AWS_ENDPOINT_URL" (dict "value" .) }}{{ end -}}
{{- with $bucket.region }}{{ $_ := set $sources "AWS_REGION" (dict "value" .) }}{{ end -}}
{{- if and $bucket.existingSecret (not .omitCredentials) -}}
{{- range $key := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" -}}
{{- $_ := set $sources $key (dict "valueFrom" (dict "secretKeyRef" (dict "name" $bucket.existingSecret "key" $key))) -}}
{{- end -}}
{{- end -}}
{{- /* Server-side apply rejects a name that occurs twice. */ -}}
{{- range .overrides }}{{ $_ := unset $sources .name }}{{ end -}}
{{- range $name, $source := $sources }}
- {{ set $source "name" $name | toJson }}
{{- end -}}
{{- end -}}
{{- end -}}
