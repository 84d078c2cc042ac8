{{/* Fails with a message that is given in parts. */}}
{{- define "laila.refuse" -}}
{{- join " " . | fail -}}
{{- end }}

{{/* Checks what the schema cannot. `lookup` finds nothing under `helm template`, and a rollback renders nothing. */}}
{{- define "laila.check" -}}
{{- $name := include "laila.fullname" . -}}
{{- /* A CronJob's name has at most 52 characters. Truncating could give two releases the same name. */ -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,44}$" $name) -}}
  {{- include "laila.refuse" (list
    (printf "The name %q must start with a letter, and have at most 45 letters, digits and hyphens." $name)
    "Choose another release name, or set fullnameOverride.") -}}
{{- end -}}
{{- with .Values.sharedVolume -}}
  {{- if and .nfs.server (or .storageClass .existingClaim (ne $.Values.topology "shared-volume")) -}}
    {{- include "laila.refuse" (list
      "sharedVolume.nfs needs topology=shared-volume, and replaces storageClass and existingClaim."
      "Set the topology, and remove the other two.") -}}
  {{- end -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- $topology := dig "metadata" "annotations" "laila.topology" $.Values.topology . -}}
  {{- if ne $topology $.Values.topology -}}
    {{- include "laila.refuse" (list
      (printf "topology cannot change from %s to %s: the data would not move." $topology $.Values.topology)
      (printf "Set topology=%s, or install another release." $topology)) -}}
  {{- end -}}
  {{- if eq $topology "replicated" -}}
    {{- /* status.replicas includes the pods of an earlier step that have not left yet. */ -}}
    {{- $old := max .spec.replicas (dig "status" "replicas" 0 .) -}}
    {{- include "laila.checkScale" (dict "old" (int $old) "new" (int $.Values.replicaCount)) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Refuses to go from .old to .new members unless a majority of the old ones remains. */}}
{{- define "laila.checkScale" -}}
{{- if le (mul .new 2) .old -}}
  {{- $problem := printf "replicaCount=%d does not keep a majority of the %d current members." .new .old -}}
  {{- if eq .new 1 -}}
    {{- include "laila.refuse" (list $problem
      "A cluster can shrink to two members. For one, back up the store and restore it into a new release.") -}}
  {{- end -}}
  {{- $steps := list -}}
  {{- $count := .old -}}
  {{- range until .old -}}
    {{- if gt $count $.new -}}
      {{- $count = div $count 2 | add1 | max $.new -}}
      {{- $steps = printf "replicaCount=%d" $count | append $steps -}}
    {{- end -}}
  {{- end -}}
  {{- include "laila.refuse" (list $problem
    (printf "Scale down in steps: %s." (join ", then " $steps))
    "After each step, wait until the removed pods are gone.") -}}
{{- end -}}
{{- end }}
