{{/* Rejects values that cannot work, where values.schema.json cannot express the rule or say what to do. */}}
{{- define "strongroom.validate" -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" .Release.Name) }}
  {{- fail "The release's name also names the Service and the pods. Use up to 52 lowercase letters, digits and hyphens, and begin with a letter." }}
{{- end }}
{{- if and .Release.IsUpgrade (not (and .Values.image.repository .Values.existingSecret)) }}
  {{- fail "image.repository or existingSecret is not set. Add --reuse-values, or pass all values of the release again." }}
{{- end }}
{{- if not .Values.image.repository }}
  {{- fail "image.repository is not set. Push the Strongroom image to your registry, and name it here." }}
{{- end }}
{{- if not .Values.existingSecret }}
  {{- fail "existingSecret is not set. Create a Secret with the keys seal-key, join-secret, officer-password and user-password, and name it here." }}
{{- end }}
{{- if and (include "strongroom.isLegacyImage" .) (not (include "strongroom.podSecurityContext" . | fromYaml).runAsUser) }}
  {{- fail "podSecurityContext needs a runAsUser with the image of 0.4.0. Set one, or clear image.tag." }}
{{- end }}
{{- if gt (len .Values.token.label) 32 }}
  {{- fail "token.label is longer than 32 bytes. Choose a shorter one." }}
{{- end }}
{{- if and .Values.token.resetThreshold (ne .Values.token.resetPolicy "quorum") }}
  {{- fail "token.resetThreshold applies only to token.resetPolicy=quorum. Remove it, or set that policy." }}
{{- end }}
{{- range $switch := list "unauthenticated_wrap" "caller_nonce_wrap" "weak_rsa_keys" "joined_keys" "triple_des" }}
  {{- if and ($.Values.config.slot).approved_only (get ($.Values.config.allow | default dict) $switch) }}
    {{- fail (printf "config.allow.%s allows what config.slot.approved_only forbids. Remove one of them." $switch) }}
  {{- end }}
{{- end }}
{{- if include "strongroom.hasApiServer" . }}
  {{- include "strongroom.validateSecret" . }}
{{- end }}
{{- end }}

{{/* No message may contain a value of the Secret. */}}
{{- define "strongroom.validateSecret" -}}
{{- $prefix := printf "existingSecret: the Secret %s in the namespace %s" .Values.existingSecret .Release.Namespace }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace .Values.existingSecret }}
{{- if not $secret }}
  {{- fail (printf "%s does not exist. Create the namespace and the Secret first." $prefix) }}
{{- end }}
{{- $data := $secret.data | default dict }}
{{- if not (regexMatch "^(#.*\n|\n)*[0-9a-fA-F]{64}(\n|$)" (get $data "seal-key" | b64dec)) }}
  {{- fail (printf "%s needs a seal-key of 64 hex digits. For a new token, `openssl rand -hex 32` prints one." $prefix) }}
{{- end }}
{{- /* The other keys are needed only to form the cluster. */}}
{{- if not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" .Release.Name) | or .Release.IsUpgrade) }}
  {{- $password := int (get (.Values.config.slot | default dict) "min_pin_length" | default 4) }}
  {{- $lengths := dict "join-secret" 32 "officer-password" $password }}
  {{- if ne .Values.token.resetPolicy "quorum" }}
    {{- $_ := set $lengths "user-password" $password }}
  {{- end }}
  {{- range $key, $length := $lengths }}
    {{- if lt (len (regexReplaceAll "[\r\n]+$" (get $data $key | b64dec) "")) $length }}
      {{- fail (printf "%s needs the key %s, with at least %d bytes." $prefix $key $length) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
