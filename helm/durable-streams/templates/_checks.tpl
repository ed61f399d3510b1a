{{/* Validate the values, and fail with advice on how to fix them. */}}
{{- define "ds.validateValues" -}}
{{- if not .Values.image.repository -}}
{{- fail (printf "image.repository is required, because the chart has no default image. To use your own, build it, push it to your registry, and set the value:\n\n  make image IMAGE=REGISTRY/durable-streams:%s PUSH=yes\n  helm upgrade --install %s CHART --set image.repository=REGISTRY/durable-streams ...\n" .Chart.AppVersion .Release.Name) -}}
{{- end -}}
{{- if and .Values.auth.existingSecret .Values.auth.allowUnauthenticated -}}
{{- fail "auth.existingSecret and auth.allowUnauthenticated are mutually exclusive; set only one" -}}
{{- end -}}
{{- if and .Values.auth.existingSecret (not .Values.tls.existingSecret) -}}
{{- fail "auth.existingSecret requires tls.existingSecret, because nodes authenticate each other with certificates (see docs/operations/kubernetes.md)" -}}
{{- end -}}
{{- if and .Values.gateway.tls (not .Values.tls.existingSecret) -}}
{{- fail "gateway.tls requires tls.existingSecret, which provides the CA certificate and the default server certificate" -}}
{{- end -}}
{{- if and .Values.gateway.tlsSecret (not .Values.gateway.tls) -}}
{{- fail "gateway.tlsSecret has no effect unless gateway.tls is true" -}}
{{- end -}}
{{- if not (or .Values.auth.existingSecret .Values.auth.allowUnauthenticated) -}}
{{- fail "authentication is not configured. Set auth.existingSecret and tls.existingSecret (see docs/operations/kubernetes.md), or set auth.allowUnauthenticated=true to let any client that networkPolicy admits read and write" -}}
{{- end -}}
{{- if and .Values.httpRoute.enabled (not .Values.httpRoute.parentRefs) -}}
{{- fail "httpRoute.parentRefs is required, for example [{name: public, namespace: gateways}]" -}}
{{- end -}}
{{- if and .Values.certificate.enabled (not (and .Values.certificate.dnsNames .Values.certificate.issuerRef)) -}}
{{- fail "certificate.dnsNames and certificate.issuerRef are required, for example [streams.example.com] and {name: letsencrypt, kind: ClusterIssuer}" -}}
{{- end -}}
{{- if and .Values.certificate.enabled .Values.tls.existingSecret (eq .Values.tls.existingSecret (include "ds.ingressSecretName" .)) -}}
{{- fail "certificate.secretName must differ from tls.existingSecret: cert-manager would overwrite the nodes' certificate with the Ingress certificate, and the nodes would reject each other" -}}
{{- end -}}
{{- if and (or .Values.ingress.enabled .Values.httpRoute.enabled) (not .Values.gateway.enabled) -}}
{{- fail "ingress and httpRoute route to the gateways, but gateway.enabled is false" -}}
{{- end -}}
{{- with .Values.backup -}}
{{- if and (or .enabled .final .restore) (not (or (hasPrefix "s3://" .repository) (and .existingClaim (hasPrefix "/backups" .repository)))) -}}
{{- fail "backup.repository must be s3://BUCKET/PREFIX, or a path under /backups with backup.existingClaim set" -}}
{{- end -}}
{{- end -}}
{{- with .Values.postgresSync -}}
{{- if and .enabled (not .existingSecret) -}}
{{- fail "postgresSync.existingSecret is required. Create the Secret with: kubectl create secret generic NAME --from-file=dsn=FILE" -}}
{{- end -}}
{{- if and .enabled (not (and .stream .tables)) -}}
{{- fail "postgresSync.stream and postgresSync.tables are required, for example app/db and [{name: public.todos}]" -}}
{{- end -}}
{{- end -}}
{{- with .Values.gateway.autoscaling -}}
{{- if and .enabled (gt (int .minReplicas) (int .maxReplicas)) -}}
{{- fail "gateway.autoscaling.minReplicas must not exceed maxReplicas" -}}
{{- end -}}
{{- end -}}
{{- include "ds.validateCommonLabels" . -}}
{{- include "ds.validateNodes" . -}}
{{- end -}}
