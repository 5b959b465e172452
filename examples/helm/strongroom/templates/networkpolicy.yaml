{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "strongroom.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "strongroom.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - port: 9466
      from:
        - podSelector:
            matchLabels:
              {{- include "strongroom.selector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    - ports:
        - port: 9465
      from:
        - podSelector:
            matchLabels:
              {{- include "strongroom.checkSelector" . | nindent 14 }}
        {{- with .Values.networkPolicy.monitoring }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  egress:
    - ports:
        - port: 9466
      to:
        - podSelector:
            matchLabels:
              {{- include "strongroom.selector" . | nindent 14 }}
    {{- include "strongroom.dnsRule" . | nindent 4 }}
---
# Lets the hook's pod reach the hosts, also in a namespace that denies all traffic by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-check
  namespace: {{ .Release.Namespace | quote }}
spec:
  podSelector:
    matchLabels:
      {{- include "strongroom.checkSelector" . | nindent 6 }}
  policyTypes: [Egress]
  egress:
    - ports:
        - port: 9465
      to:
        - podSelector:
            matchLabels:
              {{- include "strongroom.selector" . | nindent 14 }}
    {{- include "strongroom.dnsRule" . | nindent 4 }}
{{- end }}
