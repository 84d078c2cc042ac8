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
{{- end -}}
{{- end }}
