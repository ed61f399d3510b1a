{{- /* A template cannot look up the scope of a kind. Kubernetes ignores a namespace on the kinds that this omits. */}}
{{- $clusterScoped := "^(Cluster.+|.+Class|CustomResourceDefinition|Namespace|PersistentVolume)$" }}
{{- range $index, $entry := .Values.extraObjects }}
{{- $text := tpl (kindIs "string" $entry | ternary $entry (toYaml $entry)) $ }}
{{- range $document := regexSplit "(?m)^---" $text -1 }}
{{- with fromYaml $document }}
{{- if .Error }}
{{- fail (printf "extraObjects[%d] is not a valid YAML object: %s" $index .Error) }}
{{- end }}
{{- if and .metadata (not (regexMatch $clusterScoped (toString .kind))) }}
{{- $_ := set .metadata "namespace" (.metadata.namespace | default $.Release.Namespace) }}
{{- end }}
---
{{ toYaml . }}
{{- end }}
{{- end }}
{{- end }}
