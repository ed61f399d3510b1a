{{- define "ds.nodePod" -}}
serviceAccountName: "{{ include "ds.serviceAccount" . }}"
automountServiceAccountToken: false
enableServiceLinks: false
# Until nothing new comes, then what is in flight, then to close what it stores.
terminationGracePeriodSeconds: {{ add (int .Values.nodes.preStopSeconds) (int .Values.nodes.drainSeconds) 40 }}
securityContext:
  {{- include "ds.podSecurity" . | nindent 2 }}
{{- include "ds.placement" (dict "root" . "of" .Values.nodes "affinity" (include "ds.nodeAffinity" .)) }}
{{- with .Values.nodes.topologyKey }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: {{ . }}
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "ds.nodeSelector" $ | nindent 8 }}
{{- end }}
{{- end -}}

{{- define "ds.nodeContainer" -}}
{{- $scheme := .Values.tls.existingSecret | empty | ternary "HTTP" "HTTPS" -}}
command: [durable-streams]
workingDir: /tmp
args: [serve, --config, /etc/durable-streams/durable-streams.toml]
env:
  - name: DURABLE_STREAMS_NODE
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  - name: DURABLE_STREAMS_ADVERTISE
    value: {{ printf "$(DURABLE_STREAMS_NODE).%s" (include "ds.domain" .) | quote }}
  - name: DURABLE_STREAMS_INITIAL_CLUSTER
    valueFrom:
      configMapKeyRef:
        name: "{{ include "ds.fullname" . }}-members"
        key: initial-cluster
  {{- include "ds.secretEnv" . | nindent 2 }}
  {{- with .Values.nodes.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
ports:
  - {name: http, containerPort: 4437}
  - {name: grpc, containerPort: 4438}
  - {name: peer, containerPort: 4439}
  - {name: ops, containerPort: 4440}
# Answered once the log is read; a long one takes a while.
startupProbe:
  httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: {{ .Values.nodes.startupProbe.failureThreshold }}
# Only of this process: without a majority, on a full disk, with dead peers a restart would make it worse.
livenessProbe:
  httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- include "ds.preStop" .Values.nodes }}
{{- end -}}

{{- define "ds.claim" -}}
accessModes:
  {{- toYaml .accessModes | nindent 2 }}
{{- if eq .storageClass "-" }}
storageClassName: ""
{{- else if .storageClass }}
storageClassName: {{ .storageClass | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .size | quote }}
{{- end -}}
