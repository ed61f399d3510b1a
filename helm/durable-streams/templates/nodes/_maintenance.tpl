{{/*
Pod spec for backup, restore and debug pods. Arguments: root, run (a shell command), resources, and optionally claim
(mounted at /data) and isOffline (the pod does not connect to the nodes, and receives none of their keys).
*/}}
{{- define "ds.maintenancePod" -}}
{{- $ := .root -}}
{{- $backup := $.Values.backup -}}
{{- $keys := dict "root" $ "auth" (include "ds.clientAuth" $backup.extraEnv) -}}
{{- /* A backup reads the history through the nodes. It needs the bucket's credentials only if the repository shares them. */ -}}
{{- $hasOwnCredentials := include "ds.hasVariable" (dict "env" $backup.extraEnv "name" "BACKUP_AWS_ACCESS_KEY_ID") -}}
{{- $omitCredentials := and (not .claim) (or $hasOwnCredentials (not (hasPrefix "s3://" $backup.repository))) -}}
restartPolicy: Never
serviceAccountName: "{{ include "ds.serviceAccountName" $ }}"
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "ds.podSecurityContext" $ | nindent 2 }}
{{- include "ds.scheduling" (dict "root" $ "component" $.Values.nodes) }}
{{- include "ds.initContainers" $backup }}
containers:
  - name: backup
    image: {{ include "ds.image" $ | quote }}
    imagePullPolicy: {{ $.Values.image.pullPolicy }}
    env:
      {{- if not .isOffline }}
      {{- include "ds.secretEnv" $keys | nindent 6 }}
      {{- end }}
      - name: BACKUP_REPOSITORY
        value: {{ $backup.repository | quote }}
      {{- with include "ds.bucketEnv" (dict "root" $ "overrides" $backup.extraEnv "omitCredentials" $omitCredentials) }}
      {{- trim . | nindent 6 }}
      {{- end }}
      {{- include "ds.items" $backup.extraEnv | nindent 6 }}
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
      {{- if not .isOffline }}
      {{- include "ds.secretMounts" $keys | nindent 6 }}
      {{- end }}
      {{- if $backup.existingClaim }}
      - {name: backups, mountPath: /backups}
      {{- end }}
      {{- include "ds.items" $backup.extraVolumeMounts | nindent 6 }}
volumes:
  - name: tmp
    {{- /* A backup spools one file per shard at a time. */}}
    emptyDir: {sizeLimit: {{ int $.Values.shards }}Gi}
  {{- with .claim }}
  - name: data
    persistentVolumeClaim: {claimName: {{ . | quote }}}
  {{- end }}
  {{- if not .isOffline }}
  {{- include "ds.secretVolumes" $keys | nindent 2 }}
  {{- end }}
  {{- with $backup.existingClaim }}
  - name: backups
    persistentVolumeClaim: {claimName: {{ . | quote }}}
  {{- end }}
  {{- include "ds.items" $backup.extraVolumes | nindent 2 }}
{{- end -}}
