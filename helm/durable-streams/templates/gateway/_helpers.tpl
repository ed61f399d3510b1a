{{- define "ds.gatewaySelectorLabels" -}}
{{ include "ds.selectorLabels" . }}
app.kubernetes.io/component: gateway
{{- end -}}

{{- define "ds.gatewayServiceAccountName" -}}
{{- $account := .Values.gateway.serviceAccount -}}
{{- default (ternary (include "ds.gatewayName" .) "default" $account.create) $account.name -}}
{{- end -}}

{{/* "true" if the gateways' HTTP port admits only `networkPolicy.clients` and the release's jobs. Without
authentication, the NetworkPolicy is all that protects the streams, so only explicit values open the port. */}}
{{- define "ds.gatewayIsPrivate" -}}
{{- $isExposed := or .Values.ingress.enabled .Values.httpRoute.enabled (ne .Values.gateway.service.type "ClusterIP") -}}
{{- if not (or .Values.auth.existingSecret .Values.networkPolicy.web $isExposed) }}true{{ end -}}
{{- end -}}

{{- define "ds.gatewayToml" -}}
{{- $host := .Values.bindHost -}}
{{- $managed := dict "allow-unauthenticated" .Values.auth.allowUnauthenticated -}}
{{- $_ := set $managed "http" (printf "%s:4537" $host) -}}
{{- if .Values.gateway.grpc }}{{ $_ := set $managed "grpc" (printf "%s:4538" $host) }}{{ end -}}
{{- $_ := set $managed "ops" (printf "%s:4540" $host) -}}
{{- $_ := set $managed "target" (printf "%s.%s.svc.%s:4438" (include "ds.fullname" .) .Release.Namespace .Values.clusterDomain) -}}
{{- $_ := set $managed "drain-timeout" (printf "%ds" (int .Values.gateway.drainSeconds)) -}}
{{- if .Values.tls.existingSecret }}{{ $_ := set $managed "target-ca" "/etc/durable-streams-tls/ca.crt" }}{{ end -}}
{{- if .Values.gateway.tls -}}
{{- $_ := set $managed "tls" (dict "cert" "/etc/durable-streams-tls/tls.crt" "key" "/etc/durable-streams-tls/tls.key") -}}
{{- end -}}
{{- with .Values.gateway.publicUrl }}{{ $_ := set $managed "public-url" . }}{{ end -}}
{{- include "ds.toml" (dict "config" .Values.gateway.config "managed" $managed) -}}
{{- end -}}

{{- define "ds.gatewayAffinity" -}}
{{- if .Values.gateway.affinity -}}
{{- toYaml .Values.gateway.affinity -}}
{{- else -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "ds.gatewaySelectorLabels" . | nindent 12 }}
{{- end -}}
{{- end -}}

{{- define "ds.gatewayPod" -}}
serviceAccountName: "{{ include "ds.gatewayServiceAccountName" . }}"
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: {{ add (int .Values.gateway.preStopSeconds) (int .Values.gateway.drainSeconds) 15 }}
securityContext:
  {{- include "ds.podSecurityContext" . | nindent 2 }}
{{- include "ds.scheduling" (dict "root" . "component" .Values.gateway "affinity" (include "ds.gatewayAffinity" .)) }}
{{- end -}}
