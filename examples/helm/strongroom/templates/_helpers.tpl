{{- define "strongroom.selector" -}}
app.kubernetes.io/name: strongroom
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The hook's pod must not match the hosts' selector. */}}
{{- define "strongroom.checkSelector" -}}
app.kubernetes.io/name: strongroom-check
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The hosts' objects all have the release's name. */}}
{{- define "strongroom.metadata" -}}
name: {{ .Release.Name | quote }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "strongroom.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/*
Prints "true" unless every lookup is empty, as in `helm template`. The second lookup needs rights beyond the namespace, and
is made only if that is missing: Helm renders before --create-namespace takes effect.
*/}}
{{- define "strongroom.hasApiServer" -}}
{{- if or (lookup "v1" "ServiceAccount" .Release.Namespace "default") (lookup "v1" "Namespace" "" "default") }}true{{ end }}
{{- end }}

{{/* Prints "true" if the values pin the image of 0.4.0. */}}
{{- define "strongroom.isLegacyImage" -}}
{{- if regexMatch `^v?0\.4\b` (.Values.image.tag | default "") }}true{{ end }}
{{- end }}

{{/* NAME=HOST:PORT of every pod, separated by commas. It takes a list of the root context and the port. */}}
{{- define "strongroom.hosts" -}}
{{- $root := first . -}}
{{- $domain := printf "%s.%s.svc.%s" $root.Release.Name $root.Release.Namespace $root.Values.clusterDomain -}}
{{- range $index := until (int $root.Values.replicas) -}}
{{- $pod := printf "%s-%d" $root.Release.Name $index -}}
{{ if $index }},{{ end }}{{ $pod }}={{ $pod }}.{{ $domain }}:{{ last $ }}
{{- end -}}
{{- end }}

{{/* The default is not in values.yaml: Helm would merge it into an empty value, and --reuse-values would lose it. */}}
{{- define "strongroom.podSecurityContext" -}}
{{- $context := dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001 }}
{{- if kindIs "map" .Values.podSecurityContext }}
  {{- $context = .Values.podSecurityContext }}
{{- end }}
{{- mergeOverwrite (dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault")) $context | toYaml }}
{{- end }}

{{/* What the hosts' pods and the hook's pod have in common. */}}
{{- define "strongroom.podSettings" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "strongroom.podSecurityContext" . | nindent 2 }}
{{- range $name := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $name }}
{{ dict $name . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "strongroom.containerSettings" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Egress to DNS, at any address, because clusters run their resolvers in different places. */}}
{{- define "strongroom.dnsRule" -}}
- ports:
    - port: 53
      protocol: UDP
    - port: 53
      protocol: TCP
{{- end }}

{{/* The lines of a TOML table. JSON and TOML write strings, integers and booleans alike. */}}
{{- define "strongroom.options" -}}
{{- range $name, $value := . }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "strongroom.config" -}}
[[slot]]
path = "/var/lib/strongroom/token-0.db"
{{- include "strongroom.options" .Values.config.slot }}
[slot.allow]
{{- include "strongroom.options" .Values.config.allow }}
[slot.seal]
key_file = "/run/secrets/strongroom/seal-key"
[slot.kdf]
{{- include "strongroom.options" .Values.config.kdf }}
[slot.cluster]
managed = true
{{- include "strongroom.options" .Values.config.cluster }}
[service]
{{- /* The image of 0.4.0 cannot listen on [::] if the kernel has no IPv6. */}}
{{- $wildcard := include "strongroom.isLegacyImage" . | empty | ternary "[::]" "0.0.0.0" }}
listen = "{{ $wildcard }}:9466"
metrics = "{{ $wildcard }}:9465"
metrics_from_network = true
{{- include "strongroom.options" .Values.config.service }}
# Only the pod's user may connect to the socket, which fsGroup opens to the volume's group.
[[service.client]]
account = {{ (include "strongroom.podSecurityContext" . | fromYaml).runAsUser | int64 | default "@self" | quote }}
{{- end }}
