{{- $keys := dict "root" . "auth" "all" "keySecret" .Values.tls.existingSecret }}
{{- $annotations := dict "checksum/config" (include "ds.nodeToml" . | sha256sum) }}
{{- range $shard := until (int .Values.shards) }}
{{- with set (pick $ "Values" "Release" "Chart") "shard" $shard }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "{{ include "ds.shardName" . }}"
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ds.shardObjectLabels" . | nindent 4 }}
spec:
  replicas: {{ .Values.nodes.replicas }}
  serviceName: "{{ include "ds.headlessServiceName" . }}"
  # Start all pods together, because none becomes ready until there is a quorum.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.nodes.minReadySeconds }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: {{ .Values.nodes.updatePartition }}
  persistentVolumeClaimRetentionPolicy:
    {{- toYaml .Values.nodes.persistence.retentionPolicy | nindent 4 }}
  selector:
    matchLabels:
      {{- include "ds.shardSelectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "ds.podMetadata" (dict "root" . "component" .Values.nodes "labels" (include "ds.shardSelectorLabels" .) "annotations" $annotations "usesBucket" true) | nindent 6 }}
    spec:
      {{- include "ds.nodePod" . | nindent 6 }}
      {{- include "ds.initContainers" .Values.nodes | nindent 6 }}
      containers:
        - name: node
          image: {{ include "ds.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- include "ds.nodeContainer" . | nindent 10 }}
          securityContext:
            {{- include "ds.containerSecurityContext" . | nindent 12 }}
          resources:
            {{- toYaml .Values.nodes.resources | nindent 12 }}
          volumeMounts:
            - {name: {{ include "ds.dataVolume" . }}, mountPath: /data}
            - {name: config, mountPath: /etc/durable-streams, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "ds.secretMounts" $keys | nindent 12 }}
            {{- include "ds.items" .Values.nodes.extraVolumeMounts | nindent 12 }}
      volumes:
        - name: config
          configMap:
            name: "{{ include "ds.fullname" . }}-nodes"
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- include "ds.secretVolumes" $keys | nindent 8 }}
        {{- include "ds.items" .Values.nodes.extraVolumes | nindent 8 }}
  volumeClaimTemplates:
    {{- /* The API server adds apiVersion and kind, and Argo CD would report them as a difference. */}}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ include "ds.dataVolume" . }}
        labels:
          {{- include "ds.shardSelectorLabels" . | nindent 10 }}
        {{- with .Values.nodes.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        {{- include "ds.claimSpec" .Values.nodes.persistence | nindent 8 }}
{{- end }}
{{- end }}
