{{- define "ds.nodeToml" -}}
{{- $host := .Values.bindHost -}}
{{- $managed := dict "data-dir" "/data" "allow-unauthenticated" .Values.auth.allowUnauthenticated -}}
{{- range $key, $port := dict "http" 4437 "grpc" 4438 "peer" 4439 "ops" 4440 -}}
{{- $_ := set $managed $key (printf "%s:%d" $host (int $port)) -}}
{{- end -}}
{{- $_ := set $managed "drain-timeout" (printf "%ds" (int .Values.nodes.drainSeconds)) -}}
{{- if .Values.tls.existingSecret -}}
{{- $files := dict "cert" "tls.crt" "key" "tls.key" "peer-cert" "tls.crt" "peer-key" "tls.key" "peer-ca" "ca.crt" -}}
{{- range $key, $file := $files }}{{ $_ := set $files $key (printf "/etc/durable-streams-tls/%s" $file) }}{{ end -}}
{{- $_ := set $managed "tls" $files -}}
{{- end -}}
{{- include "ds.toml" (dict "config" .Values.nodes.config "managed" $managed) -}}
{{- end -}}

{{/* NAME=HOST:PORT of every node of a shard. An empty node bootstraps a cluster with them, or joins theirs if it exists. */}}
{{- define "ds.initialCluster" -}}
{{- $members := list -}}
{{- range $ordinal := until (int .Values.nodes.replicas) -}}
{{- $pod := printf "%s-%d" (include "ds.shardName" $) $ordinal -}}
{{- $members = append $members (printf "%s=%s.%s:4439" $pod $pod (include "ds.nodeDomain" $)) -}}
{{- end -}}
{{- join "," $members -}}
{{- end -}}

{{/* appProtocol tells service meshes and Gateway API implementations which protocol each port uses. */}}
{{- define "ds.nodePorts" -}}
{{- $tls := .Values.tls.existingSecret -}}
- {name: grpc, port: 4438, targetPort: grpc, appProtocol: {{ empty $tls | ternary "kubernetes.io/h2c" "https" }}}
- {name: http, port: 4437, targetPort: http, appProtocol: {{ empty $tls | ternary "http" "https" }}}
{{- end -}}

{{/* Keeps the nodes of one shard apart. Nodes of different shards may share a host. */}}
{{- define "ds.nodeAffinity" -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "ds.shardSelectorLabels" . | fromYaml)) -}}
{{- if .Values.nodes.affinity -}}
{{- toYaml .Values.nodes.affinity -}}
{{- else if eq .Values.nodes.antiAffinity "hard" -}}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    - {{ toJson $term }}
{{- else if eq .Values.nodes.antiAffinity "soft" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm: {{ toJson $term }}
{{- end -}}
{{- end -}}

{{- define "ds.nodeSelectorLabels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "ds.nodeContainerPorts" -}}
- {name: http, containerPort: 4437}
- {name: grpc, containerPort: 4438}
- {name: peer, containerPort: 4439}
- {name: ops, containerPort: 4440}
{{- end -}}
