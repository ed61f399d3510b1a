{{/* Reject changes that would lose data or quorum: another shard count, unconfirmed scale-downs, restarts while nodes are down, and leftover volumes. */}}
{{- define "ds.validateNodes" -}}
{{- include "ds.validateShardCount" . -}}
{{- include "ds.validateSplit" . -}}
{{- if and (int .Values.nodes.confirmScaleDownTo) (gt (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- fail (printf "nodes.confirmScaleDownTo is still %d from an earlier scale-down, and would silently approve the next one; set nodes.confirmScaleDownTo=0" (int .Values.nodes.confirmScaleDownTo)) -}}
{{- end -}}
{{- include "ds.validateScaleDown" . -}}
{{- range $shard := until (int .Values.shards) -}}
{{- with set (pick $ "Values" "Release" "Chart") "shard" $shard -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ds.shardName" .) -}}
{{- if not $running }}{{ include "ds.validateRestoreJob" . }}{{ end -}}
{{- if $running -}}
{{- include "ds.validateRollingUpdate" (dict "root" . "current" (int $running.spec.replicas)) -}}
{{- else if and (not .Values.backup.restore) (ne (int .Values.nodes.replicas) (int .Values.nodes.confirmScaleDownTo)) -}}
{{- $claim := printf "%s-%d" (include "ds.claimPrefix" .) (int .Values.nodes.replicas) -}}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim -}}
{{- fail (printf "PersistentVolumeClaim %s exists: an earlier installation had more nodes. Nodes that were not removed with `admin remove` still count toward quorum, so set nodes.replicas to the earlier count. If they were removed, set nodes.confirmScaleDownTo=%d. To start from scratch, first delete all claims of that installation" $claim (int .Values.nodes.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A deleted pod still counts toward quorum, so its member must be removed first. */}}
{{- define "ds.validateScaleDown" -}}
{{- $desired := int .Values.nodes.replicas -}}
{{- $largest := 0 -}}
{{- $commands := list -}}
{{- range $shard := until (int .Values.shards) -}}
{{- $name := include "ds.shardName" (set (pick $ "Values" "Release" "Chart") "shard" $shard) -}}
{{- $current := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" $.Release.Namespace $name) | int -}}
{{- $shardFlag := eq (int $.Values.shards) 1 | ternary "" (printf " --shard %d" $shard) -}}
{{- $largest = max $largest $current -}}
{{- range $ordinal := untilStep (sub $current 1 | int) (sub $desired 1 | int) -1 -}}
{{- $commands = append $commands (printf "  kubectl exec -n %s %s-0 -- durable-streams admin remove %s-%d%s" $.Release.Namespace $name $name $ordinal $shardFlag) -}}
{{- end -}}
{{- end -}}
{{- if and $commands (ne $desired (int .Values.nodes.confirmScaleDownTo)) -}}
{{- fail (printf "cannot scale down from %d to %d nodes: deleted pods would still count toward quorum. First remove them from the cluster, one at a time:\n\n%s\n\nThen retry with --set nodes.confirmScaleDownTo=%d. (If the cluster never bootstrapped, uninstall the release, delete its claims and reinstall instead.)" $largest $desired (join "\n" $commands) $desired) -}}
{{- end -}}
{{- end -}}

{{/* A rolling update starts at the highest ordinal and ignores lower pods. If one of those is down, the restart can lose quorum. */}}
{{- define "ds.validateRollingUpdate" -}}
{{- $root := .root -}}
{{- $tolerated := div (sub .current 1) 2 | int -}}
{{- $down := list -}}
{{- range $ordinal := until .current -}}
{{- $name := printf "%s-%d" (include "ds.shardName" $root) $ordinal -}}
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
