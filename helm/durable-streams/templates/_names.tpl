{{/* In a dependency with an alias, .Chart.Name is the alias, which may contain capital letters and underscores. */}}
{{- define "ds.chartName" -}}
{{- .Chart.Name | lower | replace "_" "-" | trimAll "-" | include "ds.shorten" -}}
{{- end -}}

{{/* Limit a name to the 45 characters that the CronJob's name keeps. The hash keeps different names distinct. */}}
{{- define "ds.shorten" -}}
{{- if gt (len .) 45 -}}
{{ trunc 36 . | trimSuffix "-" }}-{{ sha256sum . | trunc 8 }}
{{- else -}}
{{ . }}
{{- end -}}
{{- end -}}

{{/* Names are truncated to 47 characters: labels and DNS names allow 63, and the longest suffix has 16. */}}
{{- define "ds.name" -}}
{{- default (include "ds.chartName" .) .Values.nameOverride | trunc 47 | trimSuffix "-" -}}
{{- end -}}

{{- define "ds.fullname" -}}
{{- $name := printf "%s-%s" .Release.Name (include "ds.name" .) -}}
{{- if .Values.fullnameOverride -}}
{{- $name = .Values.fullnameOverride -}}
{{- else if ne .Chart.Name "durable-streams" -}}
{{- /* Only the alias distinguishes the copies of the chart in one release, so it must always affect the name. */ -}}
{{- $name = regexReplaceAll "^[0-9]" $name "r${0}" | include "ds.shorten" -}}
{{- else if contains (include "ds.name" .) .Release.Name -}}
{{- $name = .Release.Name -}}
{{- end -}}
{{- /* A Service name must start with a letter and contain no dots. */ -}}
{{- regexReplaceAll "^[0-9]" $name "r${0}" | replace "." "-" | trunc 47 | trimSuffix "-" -}}
{{- end -}}

{{- define "ds.gatewayName" -}}{{ include "ds.fullname" . }}-gateway{{- end -}}
{{- define "ds.headlessServiceName" -}}{{ include "ds.fullname" . }}-nodes{{- end -}}

{{/* CronJob names are limited to 52 characters. */}}
{{- define "ds.backupName" -}}{{ include "ds.fullname" . | trunc 45 | trimSuffix "-" }}-backup{{- end -}}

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
