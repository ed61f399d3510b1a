{{- if .Values.gateway.enabled }}
{{- $keys := dict "root" . "auth" (include "ds.clientAuth" .Values.tests.extraEnv) }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
apiVersion: v1
kind: Pod
metadata:
  name: "{{ include "ds.fullname" . }}-test"
  namespace: {{ $.Release.Namespace | quote }}
  {{- include "ds.podMetadata" (dict "root" . "component" .Values.tests "labels" (include "ds.jobLabels" .) "annotations" $hook) | nindent 2 }}
spec:
  restartPolicy: Never
  serviceAccountName: "{{ include "ds.gatewayServiceAccountName" . }}"
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    {{- include "ds.podSecurityContext" . | nindent 4 }}
  {{- include "ds.scheduling" (dict "root" . "component" .Values.gateway) | nindent 2 }}
  {{- include "ds.initContainers" .Values.tests | nindent 2 }}
  containers:
    - name: append-read
      image: {{ include "ds.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      env:
        {{- include "ds.secretEnv" $keys | nindent 8 }}
        - name: GATEWAY_URL
          value: {{ printf "%s://%s.%s.svc.%s:%v" (ternary "https" "http" .Values.gateway.tls) (include "ds.gatewayName" .) .Release.Namespace .Values.clusterDomain .Values.gateway.service.port | quote }}
        - name: NODES
          value: {{ printf "%s.%s.svc.%s:4438" (include "ds.fullname" .) .Release.Namespace .Values.clusterDomain | quote }}
        {{- include "ds.items" .Values.tests.extraEnv | nindent 8 }}
      command: [sh, -euc]
      args:
        - |
          {{- with include "ds.mintToken" (dict "root" . "component" "tests" "options" "--all helm-test/ --ttl 5m") }}
          {{- trim . | nindent 10 }}
          {{- end }}
          stream=helm-test/$(cat /proc/sys/kernel/random/uuid)
          durable-streams create $stream --target "$GATEWAY_URL" --content-type text/plain
          durable-streams append $stream "through the gateway, " --target "$GATEWAY_URL"
          durable-streams append $stream "and to the nodes" --target "$NODES"
          text=$(durable-streams read $stream --target "$GATEWAY_URL")
          {{- if gt (int .Values.shards) 1 }}
          # Listing fails unless every shard answers.
          durable-streams list helm-test/ --target "$GATEWAY_URL"
          {{- end }}
          durable-streams delete $stream --target "$NODES"
          test "$text" = "through the gateway, and to the nodes"
          echo "read: $text"
      securityContext:
        {{- include "ds.containerSecurityContext" . | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- include "ds.secretMounts" $keys | nindent 8 }}
        {{- include "ds.items" .Values.tests.extraVolumeMounts | nindent 8 }}
  volumes:
    - name: tmp
      emptyDir:
        sizeLimit: 16Mi
    {{- include "ds.secretVolumes" $keys | nindent 4 }}
    {{- include "ds.items" .Values.tests.extraVolumes | nindent 4 }}
{{- end }}
