{{- /* `helm template | kubectl apply` would start this pod, and later fail to change its immutable spec. */ -}}
{{- if include "laila.connected" . -}}
{{- $name := include "laila.fullname" . -}}
# `helm test`: uses the cluster as an application does, through DNS and the network policy, with the secret.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  {{- include "laila.metadata" . | nindent 2 }}
    app.kubernetes.io/component: test
    {{- include "laila.clientLabel" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation # Helm 3 would delete a successful pod before --logs reads it
spec:
  {{- include "laila.podSpec" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  activeDeadlineSeconds: 240
  containers:
    - name: test
      {{- include "laila.container" . | nindent 6 }}
      command:
        - sh
        - -exc
        - |
          # A network policy may take a moment to admit a new pod, and a replica to catch up.
          retry() { "$@" || { sleep 3; "$@"; } || { sleep 10; "$@"; }; }
          {{- if ne .Values.topology "shared-volume" }}
          pool="--node {{ $name }}:7400 --pool cluster"
          id=$(retry laila memorize $pool 42)
          test "$(laila remember $pool "$id")" = 42
          laila forget $pool "$id"
          {{- if eq .Values.topology "replicated" }}
          export LAILA_STORE={{ include "laila.replicated" . }}
          retry laila replicas status
          {{- end }}
          {{- else }}
          retry laila volume check /mnt/shared
          {{- range until (int .Values.replicaCount) }} --with {{ $name }}-{{ . }}.{{ $name }}-peers:7400{{ end }}
          {{- end }}
      env:
        - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
        - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
        - {name: LAILA_STATE_DIR, value: /tmp/state}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {cpu: "1", memory: 256Mi}
      volumeMounts:
        {{- include "laila.volumeMounts" . | nindent 8 }}
  volumes:
    {{- include "laila.volumes" . | nindent 4 }}
{{- end }}
