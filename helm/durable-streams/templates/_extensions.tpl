{{/* Extension points. A component is .Values.nodes, .gateway, .postgresSync, .backup or .tests. */}}

{{/*
Labels and annotations of a pod. Arguments: root, component, labels (the chart's own, as YAML), and optionally
annotations (the chart's own) and usesBucket. The chart's own entries take precedence.
*/}}
{{- define "ds.podMetadata" -}}
{{- $bucketLabels := .usesBucket | default false | ternary .root.Values.bucket.podLabels dict -}}
labels:
  {{- merge (fromYaml .labels) .component.podLabels $bucketLabels .root.Values.commonLabels | toYaml | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) .component.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The argument is a component. */}}
{{- define "ds.initContainers" -}}
{{- with .initContainers }}
initContainers:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The items of a list, or nothing if it is empty. */}}
{{- define "ds.items" -}}
{{- with . }}{{ toYaml . }}{{ end -}}
{{- end -}}

{{/* The annotations of a backup or restore Job, and of the CronJob. */}}
{{- define "ds.jobAnnotations" -}}
{{- with .Values.backup.jobAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Labels of an object that has its own in the values. Arguments: root and labels. */}}
{{- define "ds.labelsWith" -}}
{{- merge (dict) .labels (include "ds.labels" .root | fromYaml) | toYaml -}}
{{- end -}}

{{- define "ds.validateCommonLabels" -}}
{{- range $key, $_ := .Values.commonLabels -}}
{{- if regexMatch "^(app.kubernetes.io/(name|instance|component|version|managed-by)|helm.sh/chart|durable-streams/.*)$" $key -}}
{{- fail (printf "commonLabels must not contain %s, because the chart sets that label" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
