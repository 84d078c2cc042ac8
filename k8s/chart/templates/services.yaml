# Gives every pod a DNS name, even if it is not ready: nodes must reach each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "laila.fullname" . }}-peers
  {{- include "laila.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "laila.selectorLabels" . | nindent 4 }}
  ports:
    - {name: peers, port: 7400, targetPort: peers, protocol: TCP}
    - {name: status, port: 7480, targetPort: status, protocol: TCP}
{{- if ne .Values.topology "shared-volume" }}
---
# One address for clients of the pool `cluster`. It leads to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "laila.fullname" . }}
  {{- include "laila.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "laila.selectorLabels" . | nindent 4 }}
  ports:
    - {name: peers, port: 7400, targetPort: peers, protocol: TCP}
{{- end }}
