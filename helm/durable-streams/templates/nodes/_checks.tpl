{{/* What would take the majority: nodes that vanish, pods that are restarted while others are down, old volumes. */}}
{{- define "ds.checkNodes" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ds.fullname" .) -}}
{{- if and (int .Values.nodes.confirmScaleDownTo) (gt (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- fail (printf "nodes.confirmScaleDownTo is %d, from when there were to be so few, and would let nodes vanish the next time: set nodes.confirmScaleDownTo=0" (int .Values.nodes.confirmScaleDownTo)) -}}
{{- end -}}
{{- if $running -}}
{{- include "ds.checkScale" (dict "root" . "before" (int $running.spec.replicas)) -}}
{{- include "ds.checkReady" (dict "root" . "before" (int $running.spec.replicas)) -}}
{{- else if and (not .Values.backup.restore) (ne (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- $claim := printf "data-%s-%d" (include "ds.fullname" .) (int .Values.nodes.replicas) -}}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim -}}
{{- fail (printf "the claim %s is there: an earlier install had more nodes. Those that were not removed (admin remove) still count in every majority: set nodes.replicas to as many. If they were, set nodes.confirmScaleDownTo=%d. To begin anew, first delete every claim of that install" $claim (int .Values.nodes.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Voters that just vanish are still counted in every majority: they have to be removed before. */}}
{{- define "ds.checkScale" -}}
{{- $root := .root -}}
{{- $after := int $root.Values.nodes.replicas -}}
{{- if and (lt $after .before) (ne $after (int $root.Values.nodes.confirmScaleDownTo)) -}}
{{- $name := include "ds.fullname" $root -}}
{{- $commands := list -}}
{{- range $ordinal := untilStep (sub .before 1 | int) (sub $after 1 | int) -1 -}}
{{- $commands = append $commands (printf "  kubectl exec -n %s %s-0 -- durable-streams admin remove %s-%d" $root.Release.Namespace $name $name $ordinal) -}}
{{- end -}}
{{- fail (printf "nodes.replicas would go from %d to %d. Nodes that vanish still count in every majority; remove them first, one after the other:\n\n%s\n\nthen run this again with --set nodes.confirmScaleDownTo=%d. (If the cluster never began, it has nothing to remove: uninstall, delete the claims, install anew.)" .before $after (join "\n" $commands) $after) -}}
{{- end -}}
{{- end -}}

{{/* Kubernetes restarts the highest pod first, and looks at no lower one: with one of these down, that is one too many. */}}
{{- define "ds.checkReady" -}}
{{- $root := .root -}}
{{- $spare := div (sub .before 1) 2 | int -}}
{{- $down := list -}}
{{- range $ordinal := until .before -}}
{{- $name := printf "%s-%d" (include "ds.fullname" $root) $ordinal -}}
{{- $ready := false -}}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $root.Release.Namespace $name) -}}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = true }}{{ end -}}
{{- end -}}
{{- if not $ready -}}
{{- $down = append $down $name -}}
{{- else if and $down (gt (add (len $down) 1 | int) $spare) (not $root.Values.nodes.allowUnsafeUpgrade) -}}
{{- fail (printf "%s is not ready, and an upgrade restarts %s beside it: then there is no majority. Bring it back first (kubectl describe pod -n %s %s); or, if it is this upgrade that does, run it with --set nodes.allowUnsafeUpgrade=true" (join ", " $down) $name $root.Release.Namespace (first $down)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
