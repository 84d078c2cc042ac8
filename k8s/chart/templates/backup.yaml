{{- $backup := .Values.backup -}}
{{- if $backup.enabled -}}
{{- if ne .Values.topology "replicated" -}}
  {{- fail "backup.enabled needs topology=replicated. Back up a shared volume or a server with its own tools." -}}
{{- end -}}
{{- if eq (empty $backup.existingClaim) (empty $backup.s3.url) -}}
  {{- fail "backup.enabled needs one destination. Set either backup.existingClaim or backup.s3.url." -}}
{{- end -}}
{{- $name := printf "%s-backup" (include "laila.fullname" .) -}}
{{- $destination := $backup.s3.url | default "/backups" | splitn "?" 2 -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: {{ int $backup.activeDeadlineSeconds }}
      backoffLimit: 2
      podFailurePolicy:
        rules: # exit code 1 needs a person's attention, and a second attempt could hide that
          - {action: FailJob, onExitCodes: {operator: In, values: [1]}, onPodConditions: []} # required in 1.27
      template:
        metadata:
          labels:
            {{- include "laila.podLabels" . | nindent 12 }}
            app.kubernetes.io/component: backup
            {{- include "laila.clientLabel" . | nindent 12 }}
        spec:
          {{- include "laila.podSpec" . | nindent 10 }}
          {{- with $backup.s3.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "laila.container" . | nindent 14 }}
              command:
                - sh
                - -efc
                - |
                  # A network policy may take a moment to admit a new pod.
                  laila replicas members >/dev/null 2>&1 || [ $? = 1 ] || sleep 10
                  if [ -z "${RESTORE+set}" ]; then
                    exec laila backup create "$FOLDER/$QUERY" ${KEEP:+--keep "$KEEP"}
                  fi
                  exec laila backup restore "$FOLDER/$RESTORE$QUERY" $OPTIONS
              env:
                - {name: FOLDER, value: {{ trimSuffix "/" $destination._0 | quote }}}
                {{- with $destination._1 }}
                - {name: QUERY, value: {{ printf "?%s" . | quote }}}
                {{- end }}
                {{- with $backup.keep }}
                - {name: KEEP, value: {{ int . | quote }}}
                {{- end }}
                - {name: LAILA_STORE, value: {{ include "laila.replicated" . | quote }}}
                - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
                - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
                - {name: LAILA_STATE_DIR, value: /tmp/state}
                - {name: TMPDIR, value: /scratch}
              {{- with $backup.s3.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              resources:
                {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                {{- include "laila.volumeMounts" . | nindent 16 }}
                - {name: scratch, mountPath: /scratch}
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "laila.volumes" . | nindent 12 }}
            - {name: scratch, emptyDir: {}}
            {{- with $backup.existingClaim }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "laila.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- $nodes := include "laila.selectorLabels" . }}
      {{- set (fromYaml $nodes) "app.kubernetes.io/component" "backup" | toYaml | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              {{- $nodes | nindent 14 }}
      ports:
        - {port: 7400, protocol: TCP}
    {{- include "laila.dnsEgress" . | nindent 4 }}
    {{- if and $backup.s3.url $backup.s3.egress }}
    {{- toYaml $backup.s3.egress | nindent 4 }}
    {{- end }}
    {{- if and $backup.s3.url (or $backup.s3.serviceAccountName (not $backup.s3.existingSecret)) }}
    {{- include "laila.podIdentityEgress" . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
