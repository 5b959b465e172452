apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "strongroom.metadata" . | nindent 2 }}
data:
  hosts: {{ include "strongroom.hosts" (list . 9466) | quote }}
  config.toml: |
    {{- include "strongroom.config" . | nindent 4 }}
