{{- with .Values.metrics }}
{{- if .serviceMonitor.enabled }}
{{- /* Headless Service for scraping only. It includes pods that are not ready. */}}
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "ds.fullname" $ }}-ops"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" $ | nindent 4 }}
    app.kubernetes.io/component: ops
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "ds.selectorLabels" $ | nindent 4 }}
  ports:
    - {name: ops, port: 4440, targetPort: ops}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: "{{ include "ds.fullname" $ }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labelsWith" (dict "root" $ "labels" .serviceMonitor.labels) | nindent 4 }}
spec:
  {{- /* Without jobLabel, `job` is the Service's name, so the alerts distinguish the clusters of one release. */}}
  selector:
    matchLabels:
      {{- include "ds.selectorLabels" $ | nindent 6 }}
      app.kubernetes.io/component: ops
  endpoints:
    {{- $usesTls := dict "node" (not (empty $.Values.tls.existingSecret)) "gateway" $.Values.gateway.tls }}
    {{- range $component, $encrypted := merge $usesTls (ternary (dict "postgres-sync" false) (dict) $.Values.postgresSync.enabled) }}
    - port: ops
      path: /metrics
      interval: {{ $.Values.metrics.serviceMonitor.interval | quote }}
      {{- if $encrypted }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ $.Values.tls.existingSecret | quote }}, key: ca.crt}}
        {{- $service := include "ds.fullname" $ }}
        {{- if and (eq $component "gateway") $.Values.gateway.tlsSecret }}
        {{- $service = include "ds.gatewayName" $ }}
        {{- end }}
        serverName: {{ printf "%s.%s.svc.%s" $service $.Release.Namespace $.Values.clusterDomain | quote }}
      {{- end }}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], regex: {{ $component }}, action: keep}
    {{- end }}
---
{{- end }}
{{- if .prometheusRule.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: "{{ include "ds.fullname" $ }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labelsWith" (dict "root" $ "labels" .prometheusRule.labels) | nindent 4 }}
spec:
  {{- include "ds.alerts" $ | nindent 2 }}
---
{{- end }}
{{- if .dashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "ds.fullname" $ }}-dashboard"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labelsWith" (dict "root" $ "labels" .dashboard.labels) | nindent 4 }}
data:
  durable-streams.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
