{{- define "strongroom.selector" -}}
app.kubernetes.io/name: strongroom
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* All objects have the release's name. */}}
{{- define "strongroom.metadata" -}}
name: {{ .Release.Name | quote }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "strongroom.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* NAME=HOST:PORT of every pod, separated by commas. */}}
{{- define "strongroom.hosts" -}}
{{- range $index := until (int .Values.replicas) -}}
{{- $pod := printf "%s-%d" $.Release.Name $index -}}
{{ if $index }},{{ end }}{{ $pod }}={{ $pod }}.{{ $.Release.Name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:9466
{{- end -}}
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
listen = "0.0.0.0:9466"
metrics = "0.0.0.0:9465"
metrics_from_network = true
{{- include "strongroom.options" .Values.config.service }}
# Only the pod's user may connect to the socket, which fsGroup opens to the volume's group.
[[service.client]]
account = "10001"
{{- end }}
