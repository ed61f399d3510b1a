{{- if .Values.nodes.debugPod.enabled }}
{{- range $ordinal := until (int .Values.nodes.replicas) }}
{{- $claim := printf "data-%s-%d" (include "ds.fullname" $) $ordinal }}
---
# Mounts a node's volume for offline recovery. See "When a majority is lost" in the README.
apiVersion: v1
kind: Pod
metadata:
  name: "{{ include "ds.fullname" $ }}-debug-{{ $ordinal }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.jobLabels" $ | nindent 4 }}
spec:
  {{- include "ds.maintenancePod" (dict "root" $ "resources" $.Values.nodes.resources "run" "exec sleep 1d" "claim" $claim) | nindent 2 }}
{{- end }}
{{- end }}
