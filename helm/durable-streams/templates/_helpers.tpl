{{/* Names are truncated to 47 characters: labels and DNS names allow 63, and the longest suffix has 16. */}}
{{- define "ds.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 47 | trimSuffix "-" -}}
{{- end -}}

{{- define "ds.fullname" -}}
{{- $name := printf "%s-%s" .Release.Name (include "ds.name" .) -}}
{{- if .Values.fullnameOverride -}}
{{- $name = .Values.fullnameOverride -}}
{{- else if contains (include "ds.name" .) .Release.Name -}}
{{- $name = .Release.Name -}}
{{- end -}}
{{- /* A Service name must start with a letter and contain no dots. */ -}}
{{- regexReplaceAll "^[0-9]" $name "r${0}" | replace "." "-" | trunc 47 | trimSuffix "-" -}}
{{- end -}}

{{- define "ds.gatewayName" -}}{{ include "ds.fullname" . }}-gateway{{- end -}}
{{- define "ds.headlessServiceName" -}}{{ include "ds.fullname" . }}-nodes{{- end -}}

{{/* Name of the Secret in which cert-manager stores the Ingress certificate. */}}
{{- define "ds.ingressSecretName" -}}
{{ .Values.certificate.secretName | default (printf "%s-tls" (include "ds.fullname" .)) }}
{{- end -}}

{{- define "ds.serviceAccountName" -}}
{{- default (ternary (include "ds.fullname" .) "default" .Values.serviceAccount.create) .Values.serviceAccount.name -}}
{{- end -}}

{{/* DNS suffix of the nodes. A node's host name is POD.SUFFIX. */}}
{{- define "ds.nodeDomain" -}}
{{ include "ds.headlessServiceName" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* Selector labels, which must never change. Callers add the component label. */}}
{{- define "ds.selectorLabels" -}}
app.kubernetes.io/name: {{ include "ds.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "ds.labels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | quote }}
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
