{{- if and (eq .Values.topology "shared-volume") (not .Values.sharedVolume.existingClaim) -}}
{{- $nfs := .Values.sharedVolume.nfs -}}
{{- $volume := printf "%s-%s" .Release.Namespace (include "laila.sharedClaimName" .) -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "laila.sharedClaimName" . }}
  {{- include "laila.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  {{- if $nfs.server }}
  storageClassName: ""
  volumeName: {{ quote $volume }}
  {{- else if .Values.sharedVolume.storageClass }}
  storageClassName: {{ quote .Values.sharedVolume.storageClass }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.sharedVolume.size }}
{{- if $nfs.server }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ quote $volume }}
  labels:
    {{- include "laila.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  capacity:
    storage: {{ .Values.sharedVolume.size }}
  persistentVolumeReclaimPolicy: Retain
  claimRef:
    namespace: {{ quote .Release.Namespace }}
    name: {{ include "laila.sharedClaimName" . }}
  {{- with $nfs.mountOptions }}
  mountOptions: {{ toJson . }}
  {{- end }}
  nfs:
    server: {{ quote $nfs.server }}
    path: {{ quote $nfs.path }}
{{- end }}
{{- end }}
