{{/* The egress rule for the cluster's name servers. */}}
{{- define "laila.dnsEgress" -}}
{{- with .Values.networkPolicy.dns -}}
- to:
    {{- toYaml .to | nindent 4 }}
  ports:
    - {port: {{ .port }}, protocol: UDP}
    - {port: {{ .port }}, protocol: TCP}
{{- end -}}
{{- end }}

{{/*
The egress rule for the agent of EKS Pod Identity. Unlike a machine's metadata server, which stays closed, it gives a
pod only the role of its own service account.
*/}}
{{- define "laila.podIdentityEgress" -}}
- to:
    - ipBlock: {cidr: 169.254.170.23/32}
    - ipBlock: {cidr: "fd00:ec2::23/128"}
  ports:
    - {port: 80, protocol: TCP}
{{- end }}
