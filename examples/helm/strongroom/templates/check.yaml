{{- /*
Asks the hosts before a rollback, which renders no template, and before an upgrade that drops pods. It is left out of
`helm template`, whose users would apply it as an ordinary pod.
*/}}
{{- $checksUpgrade := include "strongroom.checkUpgrade" . }}
{{- if and (include "strongroom.hasApiServer" .) (not (include "strongroom.isLegacyImage" .)) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "strongroom.checkSelector" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if $checksUpgrade }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "strongroom.podSettings" . | nindent 2 }}
  containers:
    - name: check
      {{- include "strongroom.containerSettings" . | nindent 6 }}
      args:
        - cluster
        - check-rollout
        - --hosts={{ include "strongroom.hosts" (list . 9465) }}
        - >-
          --hint=An upgrade keeps its size with --reuse-values.
          A refused rollback stays pending: before any other Helm command, run `kubectl delete secret
          --namespace {{ .Release.Namespace }} --selector owner=helm,name={{ .Release.Name }},status=pending-rollback`.
          For a repair, Helm's --no-hooks skips this check, at the risk of the quorum.
      resources:
        limits:
          cpu: 100m
          memory: 128Mi
{{- end }}
