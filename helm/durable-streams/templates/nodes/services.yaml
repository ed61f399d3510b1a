{{- /* Headless Service for peer discovery. It publishes unready pods, because nodes need each other to become ready. */}}
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "ds.headlessServiceName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "ds.nodeSelectorLabels" . | nindent 4 }}
  ports:
    - {name: peer, port: 4439, targetPort: peer}
    {{- include "ds.nodePorts" . | nindent 4 }}
    - {name: ops, port: 4440, targetPort: ops}
---
{{- /* Entry point for SDK clients, which connect to any ready node and discover the others from it. */}}
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "ds.fullname" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
  {{- with .Values.nodes.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.nodes.service.type }}
  selector:
    {{- include "ds.nodeSelectorLabels" . | nindent 4 }}
  ports:
    {{- include "ds.nodePorts" . | nindent 4 }}
