{{/*
The checks that keep an upgrade from costing the quorum. Under the policy Parallel, the controller restarts a pod without
looking at those with lower numbers, and deletes all surplus pods at once. No disruption budget restrains it.
*/}}

{{/* Prints "true" if the pod, which may be missing, is ready and is not being deleted. */}}
{{- define "strongroom.isReady" -}}
{{- range dig "status" "conditions" list . }}
  {{- if and (eq .type "Ready") (eq .status "True") (not $.metadata.deletionTimestamp) }}true{{ end }}
{{- end }}
{{- end }}

{{/*
Fails if the API server's objects show that an upgrade or a reinstallation is not safe. They cannot tell a removed host
from a member that is down. If that matters, it prints "true", and the hook asks the hosts.
*/}}
{{- define "strongroom.checkUpgrade" -}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $new := int .Values.replicas }}
{{- $override := printf "--set repairRevision=%d" .Release.Revision }}
{{- if ne (int .Values.repairRevision) .Release.Revision }}
  {{- $live := lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $old := dig "spec" "replicas" 0 $live | int }}
  {{- $down := list }}
  {{- $dropped := list }}
  {{- $isRolling := false }}
  {{- range $index := until $old }}
    {{- $podName := printf "%s-%d" $name $index }}
    {{- $pod := lookup "v1" "Pod" $namespace $podName }}
    {{- $isReady := include "strongroom.isReady" $pod }}
    {{- if ge $index $new }}
      {{- if $isReady }}{{ $dropped = append $dropped $podName }}{{ end }}
    {{- else if not $isReady }}
      {{- $down = append $down $podName }}
    {{- else if ne (dig "metadata" "labels" "controller-revision-hash" "" $pod) (dig "status" "updateRevision" "" $live) }}
      {{- $isRolling = true }}
    {{- end }}
  {{- end }}
  {{- /* The pod of a host that was just removed stays ready for some seconds, so the hook decides about a single one. */}}
  {{- if gt (len $dropped) 1 }}
    {{- fail (printf "replicas=%d would drop members of the cluster: %s. To keep them, add --reuse-values or --set replicas=%d. Otherwise run `strongroom cluster remove NAME` for each, and wait until its pod is not ready. For a repair, %s skips this check once, at the risk of the quorum." $new (join ", " $dropped) $old $override) }}
  {{- else if and (lt $new $old) (or $down $isRolling) }}
    {{- /* The advice below would drop the surplus pods without saying so. */}}
    {{- fail (printf "replicas=%d would drop pods that may be members, while others are restarting or not ready. Keep the size with --reuse-values or --set replicas=%d until the remaining pods are ready. If the surplus pods are no members, %s skips this check once, at the risk of the quorum." $new $old $override) }}
  {{- else if $down }}
    {{- fail (printf "An upgrade could cost the quorum, because these pods are not ready: %s. Wait for them, or find the cause with `kubectl describe pod`, `kubectl logs` and `strongroom cluster status`. If this upgrade is their repair, add %s and then delete these pods." (join ", " $down) $override) }}
  {{- else if $isRolling }}
    {{- fail (printf "An upgrade could cost the quorum, because the last one is still restarting pods. Wait with `kubectl rollout status statefulset/%s`. For a repair, %s skips this check once." $name $override) }}
  {{- end }}
  {{- /* A surplus claim may be that of a member whose pod was dropped earlier. */}}
  {{- if or (lt $new $old) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name $new)) }}
    {{- /* The hook needs running hosts. The image of 0.4.0 lacks its command, and that chart's network policy refuses it. */}}
    {{- if or (not $old) (include "strongroom.isLegacyImage" .) (hasPrefix "strongroom-0.4." (dig "metadata" "labels" "helm.sh/chart" "" $live)) }}
      {{- fail (printf "replicas=%d leaves out %s-%d, which has a pod or a claim, and may still be a member. Raise replicas, or make sure that `strongroom cluster remove` has removed each surplus host, and add %s." $new $name $new $override) }}
    {{- end }}
    {{- "true" }}
  {{- end }}
{{- end }}
{{- end }}
