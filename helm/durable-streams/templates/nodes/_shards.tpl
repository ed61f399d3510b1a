{{/*
Helpers for the objects that exist once per shard. Their argument is a shard context: the root context plus the shard's
number in .shard. With one shard, they add nothing to a name or to the labels.
*/}}

{{/* Name of the shard's StatefulSet. Shard 0 has no suffix, so pod NAME-0 exists in every release. */}}
{{- define "ds.shardName" -}}
{{ include "ds.fullname" . }}{{ if .shard }}-s{{ .shard }}{{ end }}
{{- end -}}

{{/* Name of the claim template. Each shard count has its own claims, so adding shards leaves the old volumes intact. */}}
{{- define "ds.dataVolume" -}}
data{{ if gt (int .Values.shards) 1 }}-x{{ int .Values.shards }}{{ end }}
{{- end -}}

{{/* Name of the shard's claims, without the pod's ordinal. */}}
{{- define "ds.claimPrefix" -}}
{{ include "ds.dataVolume" . }}-{{ include "ds.shardName" . }}
{{- end -}}

{{/* The count is a label so that the volumes record it, and so that the immutable selector rejects a change. */}}
{{- define "ds.shardLabels" -}}
{{- if gt (int .Values.shards) 1 }}
durable-streams/shard: {{ .shard | quote }}
durable-streams/shard-count: {{ int .Values.shards | quote }}
{{- end }}
{{- end -}}

{{- define "ds.shardSelectorLabels" -}}
{{ include "ds.nodeSelectorLabels" . }}{{ include "ds.shardLabels" . }}
{{- end -}}

{{- define "ds.shardObjectLabels" -}}
{{ include "ds.labels" . }}
app.kubernetes.io/component: node{{ include "ds.shardLabels" . }}
{{- end -}}

{{- define "ds.shardEnv" -}}
{{- if gt (int .Values.shards) 1 }}
- {name: DURABLE_STREAMS_SHARDS, value: {{ int .Values.shards | quote }}}
- {name: DURABLE_STREAMS_SHARD, value: {{ .shard | quote }}}
- name: DURABLE_STREAMS_DIRECTORY
  valueFrom:
    configMapKeyRef: {name: "{{ include "ds.shardName" . }}-members", key: directory}
{{- /* Pod names say nothing about placement, so leaders are balanced over the Kubernetes nodes. */}}
- name: DURABLE_STREAMS_MACHINE
  valueFrom:
    fieldRef: {fieldPath: spec.nodeName}
{{- end }}
{{- end -}}

{{/* HOST:PORT of every node of shard 0, which holds the directory. */}}
{{- define "ds.directory" -}}
{{- $addresses := list -}}
{{- range $ordinal := until (int .Values.nodes.replicas) -}}
{{- $addresses = append $addresses (printf "%s-%d.%s:4439" (include "ds.fullname" $) $ordinal (include "ds.nodeDomain" $)) -}}
{{- end -}}
{{- join "," $addresses -}}
{{- end -}}
