{{/* Reject changes that would lose quorum: unconfirmed scale-downs, restarts while nodes are down, and leftover volumes. */}}
{{- define "ds.validateNodes" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ds.fullname" .) -}}
{{- if and (int .Values.nodes.confirmScaleDownTo) (gt (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- fail (printf "nodes.confirmScaleDownTo is still %d from an earlier scale-down, and would silently approve the next one; set nodes.confirmScaleDownTo=0" (int .Values.nodes.confirmScaleDownTo)) -}}
{{- end -}}
{{- if $running -}}
{{- include "ds.validateScaleDown" (dict "root" . "current" (int $running.spec.replicas)) -}}
{{- include "ds.validateRollingUpdate" (dict "root" . "current" (int $running.spec.replicas)) -}}
{{- else if and (not .Values.backup.restore) (ne (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- $claim := printf "data-%s-%d" (include "ds.fullname" .) (int .Values.nodes.replicas) -}}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim -}}
{{- fail (printf "PersistentVolumeClaim %s exists: an earlier installation had more nodes. Nodes that were not removed with `admin remove` still count toward quorum, so set nodes.replicas to the earlier count. If they were removed, set nodes.confirmScaleDownTo=%d. To start from scratch, first delete all claims of that installation" $claim (int .Values.nodes.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A deleted pod still counts toward quorum, so its member must be removed first. */}}
{{- define "ds.validateScaleDown" -}}
{{- $root := .root -}}
{{- $desired := int $root.Values.nodes.replicas -}}
{{- if and (lt $desired .current) (ne $desired (int $root.Values.nodes.confirmScaleDownTo)) -}}
{{- $name := include "ds.fullname" $root -}}
{{- $commands := list -}}
{{- range $ordinal := untilStep (sub .current 1 | int) (sub $desired 1 | int) -1 -}}
{{- $commands = append $commands (printf "  kubectl exec -n %s %s-0 -- durable-streams admin remove %s-%d" $root.Release.Namespace $name $name $ordinal) -}}
{{- end -}}
{{- fail (printf "cannot scale down from %d to %d nodes: deleted pods would still count toward quorum. First remove them from the cluster, one at a time:\n\n%s\n\nThen retry with --set nodes.confirmScaleDownTo=%d. (If the cluster never bootstrapped, uninstall the release, delete its claims and reinstall instead.)" .current $desired (join "\n" $commands) $desired) -}}
{{- end -}}
{{- end -}}

{{/* A rolling update starts at the highest ordinal and ignores lower pods. If one of those is down, the restart can lose quorum. */}}
{{- define "ds.validateRollingUpdate" -}}
{{- $root := .root -}}
{{- $tolerated := div (sub .current 1) 2 | int -}}
{{- $down := list -}}
{{- range $ordinal := until .current -}}
{{- $name := printf "%s-%d" (include "ds.fullname" $root) $ordinal -}}
{{- $ready := false -}}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $root.Release.Namespace $name) -}}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = true }}{{ end -}}
{{- end -}}
{{- if not $ready -}}
{{- $down = append $down $name -}}
{{- else if and $down (gt (add (len $down) 1 | int) $tolerated) (not $root.Values.nodes.allowUnsafeUpgrade) -}}
{{- fail (printf "%s is not ready, so restarting %s for this upgrade would lose quorum. Fix it first (kubectl describe pod -n %s %s). If this upgrade is the fix, retry with --set nodes.allowUnsafeUpgrade=true" (join ", " $down) $name $root.Release.Namespace (first $down)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
