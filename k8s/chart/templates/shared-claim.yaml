{{- if and (eq .Values.topology "shared-volume") (not .Values.sharedVolume.existingClaim) -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "laila.sharedClaimName" . }}
  {{- include "laila.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  {{- with .Values.sharedVolume.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.sharedVolume.size }}
{{- end }}
