{{/* Selector labels, which must never change. Callers add the component label. */}}
{{- define "ds.selectorLabels" -}}
app.kubernetes.io/name: {{ include "ds.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "ds.labels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
helm.sh/chart: {{ printf "durable-streams-%s" .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." | quote }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Labels of short-lived client pods, such as backups and tests. */}}
{{- define "ds.jobLabels" -}}
app.kubernetes.io/name: {{ printf "%s-job" (include "ds.name" .) | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "ds.image" -}}
{{- with .Values.image -}}
{{- if .digest }}{{ .repository }}@{{ .digest }}{{ else }}{{ .repository }}:{{ default $.Chart.AppVersion .tag }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Render a TOML config file. Chart-managed settings (.managed) override the user's (.config). */}}
{{- define "ds.toml" -}}
{{- $config := mergeOverwrite (dict "log" (dict "format" "json")) (deepCopy .config) .managed -}}
{{- include "ds.restoreIntegers" $config -}}
{{- toToml $config | trim -}}
{{- end -}}

{{/* Convert the numbers in a dict to integers, in place. Helm reads 100 as a float, and toToml would write 100.0. */}}
{{- define "ds.restoreIntegers" -}}
{{- range $key, $value := . -}}
{{- if kindIs "float64" $value }}{{ $_ := set $ $key (int64 $value) }}{{ end -}}
{{- if kindIs "map" $value }}{{ include "ds.restoreIntegers" $value }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The alerting rules. They find backup CronJobs by a pattern, which does not match an alias or an overridden name. */}}
{{- define "ds.alerts" -}}
{{- $rules := .Files.Get "files/alerts.yaml" -}}
{{- $pattern := ".*durable-streams.*-backup" -}}
{{- $cronJob := include "ds.backupName" . -}}
{{- if not (regexMatch $pattern $cronJob) -}}
{{- $rules = replace $pattern (printf "%s|%s" $pattern $cronJob) $rules -}}
{{- end -}}
{{- $rules -}}
{{- end -}}
