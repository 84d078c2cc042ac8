{{- $policy := .Values.networkPolicy -}}
{{- if $policy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "laila.fullname" . }}
  {{- include "laila.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "laila.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "laila.selectorLabels" . | nindent 14 }}
        - podSelector:
            matchExpressions:
              - {key: {{ include "laila.fullname" . }}.peer, operator: In, values: [allowed]}
        {{- with $policy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {port: 7400, protocol: TCP}
    - from:
        {{- with $policy.scrapers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - podSelector:
            matchExpressions:
              - {key: {{ include "laila.fullname" . }}.metrics, operator: In, values: [allowed]}
      ports:
        - {port: 7480, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels:
              {{- include "laila.selectorLabels" . | nindent 14 }}
      ports:
        - {port: 7400, protocol: TCP}
    {{- include "laila.dnsEgress" . | nindent 4 }}
    {{- if eq .Values.topology "replicated" }}
    - ports: # the API server
        {{- range $policy.apiServer.ports }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
      {{- with $policy.apiServer.cidrs }}
      to:
        {{- range . }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- with include "laila.serverPort" . }}
    - ports: # the server of the pool `cluster`
        - {port: {{ . }}, protocol: TCP}
    {{- end }}
    {{- if eq .Values.topology "s3" }}
    {{- include "laila.podIdentityEgress" . | nindent 4 }}
    {{- end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
