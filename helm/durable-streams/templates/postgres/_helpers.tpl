{{- define "ds.postgresName" -}}{{ include "ds.fullname" . }}-postgres-sync{{- end -}}

{{- define "ds.postgresSelectorLabels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/component: postgres-sync
{{- end -}}

{{- define "ds.postgresServiceAccountName" -}}
{{- $account := .Values.postgresSync.serviceAccount -}}
{{- default (ternary (include "ds.postgresName" .) "default" $account.create) $account.name -}}
{{- end -}}

{{- define "ds.postgresToml" -}}
{{- $config := dict "stream" .Values.postgresSync.stream "compact" .Values.postgresSync.compact "tables" .Values.postgresSync.tables -}}
{{- with .Values.postgresSync.slot }}{{ $_ := set $config "slot" . }}{{ end -}}
{{- toToml $config | trim -}}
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
{{- $keys := dict "root" . "auth" (include "ds.clientAuth" .Values.postgresSync.extraEnv) -}}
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
  {{- include "ds.secretEnv" $keys | nindent 2 }}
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
  {{- include "ds.secretMounts" $keys | nindent 2 }}
  {{- include "ds.items" .Values.postgresSync.extraVolumeMounts | nindent 2 }}
{{- end -}}
