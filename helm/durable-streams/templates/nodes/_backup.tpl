{{/* Pod spec for backup, restore and debug pods. Arguments: root, run (a shell command), resources, and optionally claim (mounted at /data). */}}
{{- define "ds.maintenancePod" -}}
{{- $ := .root -}}
{{- $backup := $.Values.backup -}}
restartPolicy: Never
serviceAccountName: "{{ include "ds.serviceAccountName" $ }}"
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "ds.podSecurityContext" $ | nindent 2 }}
{{- include "ds.scheduling" (dict "root" $ "component" $.Values.nodes) }}
containers:
  - name: backup
    image: {{ include "ds.image" $ | quote }}
    imagePullPolicy: {{ $.Values.image.pullPolicy }}
    env:
      {{- include "ds.secretEnv" $ | nindent 6 }}
      - name: BACKUP_REPOSITORY
        value: {{ $backup.repository | quote }}
      {{- with include "ds.bucketEnv" (dict "root" $ "overrides" $backup.extraEnv) }}
      {{- trim . | nindent 6 }}
      {{- end }}
      {{- with $backup.extraEnv }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    command: [sh, -euc]
    args:
      - |
        {{- .run | nindent 8 }}
    resources:
      {{- toYaml .resources | nindent 6 }}
    securityContext:
      {{- include "ds.containerSecurityContext" $ | nindent 6 }}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      {{- if .claim }}
      - {name: data, mountPath: /data}
      {{- end }}
      {{- if $backup.existingClaim }}
      - {name: backups, mountPath: /backups}
      {{- end }}
      {{- include "ds.secretMounts" $ | nindent 6 }}
volumes:
  - name: tmp
    {{- /* A backup spools one file per shard at a time. */}}
    emptyDir: {sizeLimit: {{ int $.Values.shards }}Gi}
  {{- with .claim }}
  - name: data
    persistentVolumeClaim: {claimName: {{ . | quote }}}
  {{- end }}
  {{- with $backup.existingClaim }}
  - name: backups
    persistentVolumeClaim: {claimName: {{ . | quote }}}
  {{- end }}
  {{- include "ds.secretVolumes" $ | nindent 2 }}
{{- end -}}

{{/* Prefer the same node every time: backups are incremental only relative to earlier backups of that node. */}}
{{- define "ds.backupCommand" -}}
{{- if .Values.auth.existingSecret }}
export DURABLE_STREAMS_TOKEN=$(durable-streams token mint --allow admin --ttl 1d)
{{- end }}
{{- $nodes := printf "%s-0.%s:4438,%s.%s.svc.%s:4438" (include "ds.fullname" .) (include "ds.nodeDomain" .) (include "ds.fullname" .) .Release.Namespace .Values.clusterDomain }}
exec durable-streams admin backup create "$BACKUP_REPOSITORY" --init --target {{ $nodes }}
{{- end -}}
