{{/* What does not install, and what to do instead. */}}
{{- define "ds.checks" -}}
{{- if not .Values.image.repository -}}
{{- fail (printf "image.repository is not set, and no image is published. Build one and push it to a registry of yours, then name it:\n\n  make image IMAGE=REGISTRY/durable-streams:%s PUSH=yes\n  helm upgrade --install %s CHART --set image.repository=REGISTRY/durable-streams ...\n" .Chart.AppVersion .Release.Name) -}}
{{- end -}}
{{- if and .Values.auth.existingSecret .Values.auth.allowUnauthenticated -}}
{{- fail "auth.existingSecret says who may do what, and auth.allowUnauthenticated that everybody may do everything: give one of them" -}}
{{- end -}}
{{- if and .Values.auth.existingSecret (not .Values.tls.existingSecret) -}}
{{- fail "auth.existingSecret takes tls.existingSecret: nodes know each other by their certificates (README of the chart: Who may do what)" -}}
{{- end -}}
{{- if and .Values.gateway.tls (not .Values.tls.existingSecret) -}}
{{- fail "gateway.tls takes tls.existingSecret: a certificate to show" -}}
{{- end -}}
{{- if not (or .Values.auth.existingSecret .Values.auth.allowUnauthenticated) -}}
{{- fail "who may read and write? Those whom a Secret of yours names: auth.existingSecret and tls.existingSecret (README of the chart: Who may do what). Or whoever reaches a listener: auth.allowUnauthenticated=true (networkPolicy restricts who does)" -}}
{{- end -}}
{{- if and .Values.httpRoute.enabled (not .Values.httpRoute.parentRefs) -}}
{{- fail "httpRoute.parentRefs: which Gateway is it part of? As in [{name: public, namespace: gateways}]" -}}
{{- end -}}
{{- if and .Values.certificate.enabled (not (and .Values.certificate.dnsNames .Values.certificate.issuerRef)) -}}
{{- fail "certificate.dnsNames and certificate.issuerRef: for which names is it, and who issues it? As in [streams.example.com] and {name: letsencrypt, kind: ClusterIssuer}" -}}
{{- end -}}
{{- if and .Values.certificate.enabled .Values.tls.existingSecret (eq .Values.tls.existingSecret (include "ds.webSecret" .)) -}}
{{- fail "certificate.secretName is the Secret of the nodes (tls.existingSecret): cert-manager would put the ingress's certificate in the place of theirs, and they would refuse each other. Name another one" -}}
{{- end -}}
{{- if and (or .Values.ingress.enabled .Values.httpRoute.enabled) (not .Values.gateway.enabled) -}}
{{- fail "ingress and httpRoute lead to the gateways, and gateway.enabled is false" -}}
{{- end -}}
{{- with .Values.backup -}}
{{- if and (or .enabled .restore) (not (or (hasPrefix "s3://" .repository) (and .existingClaim (hasPrefix "/backups" .repository)))) -}}
{{- fail "backup.repository: where to? s3://BUCKET/PREFIX; or /backups, with a claim of yours as backup.existingClaim" -}}
{{- end -}}
{{- end -}}
{{- with .Values.gateway.autoscaling -}}
{{- if and .enabled (gt (int .minReplicas) (int .maxReplicas)) -}}
{{- fail "gateway.autoscaling.minReplicas is more than maxReplicas" -}}
{{- end -}}
{{- end -}}
{{- include "ds.checkNodes" . -}}
{{- end -}}
