apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "strongroom.metadata" . | nindent 2 }}
data:
  config.toml: |
    {{- include "strongroom.config" . | nindent 4 }}
