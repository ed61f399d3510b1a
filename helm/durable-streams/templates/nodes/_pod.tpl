{{- define "ds.nodePod" -}}
serviceAccountName: "{{ include "ds.serviceAccountName" . }}"
automountServiceAccountToken: false
enableServiceLinks: false
# Covers the preStop delay, the drain timeout and closing the store.
terminationGracePeriodSeconds: {{ add (int .Values.nodes.preStopSeconds) (int .Values.nodes.drainSeconds) 40 }}
securityContext:
  {{- include "ds.podSecurityContext" . | nindent 2 }}
{{- include "ds.scheduling" (dict "root" . "component" .Values.nodes "affinity" (include "ds.nodeAffinity" .)) }}
{{- with .Values.nodes.topologyKey }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: {{ . }}
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "ds.shardSelectorLabels" $ | nindent 8 }}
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
    value: {{ printf "$(DURABLE_STREAMS_NODE).%s" (include "ds.nodeDomain" .) | quote }}
  - name: DURABLE_STREAMS_INITIAL_CLUSTER
    valueFrom:
      configMapKeyRef:
        name: "{{ include "ds.shardName" . }}-members"
        key: initial-cluster
  {{- include "ds.shardEnv" . | nindent 2 }}
  {{- include "ds.secretEnv" (dict "root" . "auth" "all") | nindent 2 }}
  {{- with include "ds.bucketEnv" (dict "root" . "overrides" .Values.nodes.extraEnv) }}
  {{- trim . | nindent 2 }}
  {{- end }}
  {{- with .Values.nodes.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
ports:
  {{- include "ds.nodeContainerPorts" . | nindent 2 }}
# Succeeds once the log has been replayed, which can take a while.
startupProbe:
  httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: {{ .Values.nodes.startupProbe.failureThreshold }}
# Checks only this process. A restart would not fix lost quorum, a full disk or dead peers; it would make them worse.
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

{{- define "ds.claimSpec" -}}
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
