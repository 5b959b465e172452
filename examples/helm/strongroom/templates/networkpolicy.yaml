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
    {{- /* A rule with an empty `from` would admit everybody. */}}
    {{- with .Values.networkPolicy.monitoring }}
    - ports:
        - port: 9465
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
  egress:
    - ports:
        - port: 9466
      to:
        - podSelector:
            matchLabels:
              {{- include "strongroom.selector" . | nindent 14 }}
    # DNS, at any address, because clusters run their resolvers in different places.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
{{- end }}
