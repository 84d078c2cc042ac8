{{- $name := include "laila.fullname" . -}}
{{- $monitoring := .Values.monitoring -}}
{{- if $monitoring.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
    {{- with $monitoring.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: laila
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      laila.cluster: {{ $name }}
  endpoints:
    - port: status # only the headless Service has it, so pods that are not ready are scraped too
      path: /metrics
      interval: {{ $monitoring.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $name }}}
{{- end }}
{{- if $monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
    {{- with $monitoring.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* Restrict every selector to this release, so that another one neither hides nor repeats its alerts. */}}
  {{- $namespace := printf "namespace=%q" .Release.Namespace }}
  {{- $rules := .Files.Get "monitoring/prometheusrule.yaml"
    | replace `job="laila"` (printf `%s, job="%s"` $namespace $name)
    | replace `persistentvolumeclaim=~"(state-)?laila-` (printf `%s, persistentvolumeclaim=~"(state-)?%s-` $namespace $name)
    | replace `pod=~"laila-` (printf `%s, pod=~"%s-` $namespace $name)
    | replace `statefulset="laila"` (printf `%s, statefulset="%s"` $namespace $name)
    | fromYaml }}
  {{- toYaml $rules.spec | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "laila.metadata" . | nindent 2 }}
    {{- with $monitoring.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  laila.json: {{ .Files.Get "monitoring/dashboard.json" | toJson }}
{{- end }}
