{{- /*
The Secret is a hook, so it is not part of any revision: a rollback cannot undo a rotation, and an uninstall leaves it
with the volumes. It is rendered only if the cluster says that there is none. Without a cluster (`helm template`,
Argo CD), every rendering would have another secret, and applying it would replace the one in use.

A lookup of a list tells the two cases apart: with a cluster it returns an object, even if that has no items.
*/ -}}
{{- $name := include "laila.secretName" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $connected := lookup "apps/v1" "StatefulSet" $namespace "" -}}
{{- if and $connected (not .Values.secret.existingSecret) (not (lookup "v1" "Secret" $namespace $name)) -}}
{{- $claim := printf "state-%s-0" (include "laila.fullname" .) -}}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace $claim -}}
  {{- include "laila.refuse" (list
    (printf "The volume claim %s exists, but the Secret %s does not." $claim $name)
    "Nodes with a new secret would not trust the data. Restore the Secret, or name it in secret.existingSecret."
    "To start again without the data, delete the claims.") -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  secret: {{ randBytes 32 | sha256sum | b64enc | quote }}
  also-accept: ""
{{- end }}
