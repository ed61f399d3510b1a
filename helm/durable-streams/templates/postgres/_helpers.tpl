{{- define "ds.postgresName" -}}{{ include "ds.fullname" . }}-postgres-sync{{- end -}}

{{- define "ds.postgresSelectorLabels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/component: postgres-sync
{{- end -}}

{{- define "ds.postgresToml" -}}
{{- $config := dict "stream" .Values.postgresSync.stream "compact" .Values.postgresSync.compact "tables" .Values.postgresSync.tables -}}
{{- with .Values.postgresSync.slot }}{{ $_ := set $config "slot" . }}{{ end -}}
{{- toToml $config | trim -}}
{{- end -}}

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

{{- define "ds.postgresAffinity" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "ds.postgresSelectorLabels" . | nindent 12 }}
{{- end -}}

{{- define "ds.postgresContainer" -}}
name: postgres-sync
image: {{ include "ds.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [sh, -euc]
args:
  - |
    {{- include "ds.postgresCommand" . | trim | nindent 4 }}
env:
  - name: DURABLE_STREAMS_POSTGRES_DSN
    valueFrom:
      secretKeyRef: {name: {{ .Values.postgresSync.existingSecret | quote }}, key: {{ .Values.postgresSync.secretKey | quote }}}
  {{- include "ds.secretEnv" . | nindent 2 }}
  {{- with .Values.postgresSync.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
ports:
  - {name: ops, containerPort: 4640}
startupProbe: {httpGet: {path: /livez, port: ops}, periodSeconds: 2, failureThreshold: 30}
livenessProbe: {httpGet: {path: /livez, port: ops}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: ops}, periodSeconds: 5, timeoutSeconds: 5}
securityContext:
  {{- include "ds.containerSecurityContext" . | nindent 2 }}
resources:
  {{- toYaml .Values.postgresSync.resources | nindent 2 }}
volumeMounts:
  - {name: config, mountPath: /etc/durable-streams, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.postgresSync.tlsSecret }}
  - {name: postgres-tls, mountPath: /etc/postgres-tls, readOnly: true}
  {{- end }}
  {{- include "ds.secretMounts" . | nindent 2 }}
{{- end -}}
