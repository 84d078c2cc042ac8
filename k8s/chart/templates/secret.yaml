{{- /*
The Secret is a hook, so it is not part of any revision: a rollback cannot undo a rotation, and an uninstall leaves it
with the volumes. It is rendered only if the cluster says that there is none. Without a cluster (`helm template`,
Argo CD), every rendering would have another secret, and applying it would replace the one in use.

The credentials are hooks too. They are derived from the secret in the cluster, and rendered only if they differ.
*/ -}}
{{- $name := include "laila.secretName" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $connected := include "laila.connected" . -}}
{{- $named := include "laila.namedCredentials" . | fromYaml -}}
{{- $data := (lookup "v1" "Secret" $namespace $name).data -}}
{{- if and $connected (not .Values.secret.existingSecret) (not (lookup "v1" "Secret" $namespace $name)) -}}
{{- $claim := printf "state-%s-0" (include "laila.fullname" .) -}}
{{- $shared := printf "%s-shared" (include "laila.fullname" .) -}}
{{- if and (not .Values.sharedVolume.existingClaim) (lookup "v1" "PersistentVolumeClaim" $namespace $shared) -}}
  {{- $claim = $shared -}}
{{- end -}}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace $claim -}}
  {{- include "laila.refuse" (list
    (printf "The volume claim %s exists, but the Secret %s does not." $claim $name)
    "Nodes with a new secret would not trust the data. Restore the Secret, or name it in secret.existingSecret."
    "To start again without the data, delete the claims.") -}}
{{- end -}}
{{- $data = dict "secret" (randBytes 32 | sha256sum | b64enc) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  secret: {{ $data.secret | quote }}
  also-accept: ""
{{- end }}
{{- if and $data $data.secret }}
{{- $secrets := regexFindAll "\\S+" (print (b64dec $data.secret) "\n" (get $data "also-accept" | b64dec)) -1 }}
{{- range $holder, $grants := merge (dict "read" dict "write" dict) $named }}
{{- $lines := list }}
{{- range $secrets }}
  {{- $lines = include "laila.credential" (dict "secret" . "name" $holder "grants" $grants) | append $lines }}
{{- end }}
{{- $wanted := dict "secret" (first $lines | b64enc) "also-accept" (rest $lines | join "\n" | b64enc) }}
{{- $credential := printf "%s-%s-credential" (include "laila.fullname" $) $holder }}
{{- if not (deepEqual $wanted (lookup "v1" "Secret" $namespace $credential).data) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $credential }}
  {{- include "laila.metadata" $ | nindent 2 }}
    laila.credential-of: {{ include "laila.fullname" $ | quote }} # by this, `laila secret rotate` finds it
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  {{- toYaml $wanted | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
