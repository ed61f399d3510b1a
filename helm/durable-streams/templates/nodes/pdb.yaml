apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "{{ include "ds.fullname" . }}"
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  maxUnavailable: {{ .Values.nodes.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "ds.nodeSelectorLabels" . | nindent 6 }}
