apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: laila-backup
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/component: backup
      app.kubernetes.io/name: laila
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: laila
              app.kubernetes.io/component: node
      ports:
        - {port: 7400, protocol: TCP}
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchExpressions:
              - {key: k8s-app, operator: In, values: [kube-dns, node-local-dns]}
        - ipBlock:
            cidr: 169.254.20.10/32
        - ipBlock:
            cidr: 169.254.169.254/32
        - ipBlock:
            cidr: 10.100.0.10/32
        - ipBlock:
            cidr: 172.20.0.10/32
      ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: laila-backup
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 21600
      backoffLimit: 2
      podFailurePolicy:
        rules: # exit code 1 needs a person's attention, and a second attempt could hide that
          - {action: FailJob, onExitCodes: {operator: In, values: [1]}, onPodConditions: []} # required in 1.27
      template:
        metadata:
          labels:
            app.kubernetes.io/name: laila
            app.kubernetes.io/part-of: laila
            app.kubernetes.io/component: backup
            laila.peer: allowed
        spec:
          enableServiceLinks: false # variables such as LAILA_PEERS_PORT look like settings
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          nodeSelector:
            kubernetes.io/os: linux
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              image: "laila-node:dev"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                privileged: false
                readOnlyRootFilesystem: true
                runAsNonRoot: true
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
                - {name: FOLDER, value: "/backups"}
                - {name: KEEP, value: "14"}
                - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - name: LAILA_STORE
                  value: "\
                    laila://laila-0.laila-peers.$(POD_NAMESPACE).svc:7400,\
                    laila-1.laila-peers.$(POD_NAMESPACE).svc:7400,\
                    laila-2.laila-peers.$(POD_NAMESPACE).svc:7400/store"
                - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
                - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
                - {name: LAILA_STATE_DIR, value: /tmp/state}
                - {name: TMPDIR, value: /scratch}
              resources:
                limits:
                  cpu: "1"
                  ephemeral-storage: 10Gi
                  memory: 512Mi
                requests:
                  cpu: 100m
                  ephemeral-storage: 64Mi
                  memory: 256Mi
              volumeMounts:
                - {name: secret, mountPath: /run/secrets/laila, readOnly: true}
                - {name: tmp, mountPath: /tmp}
                - {name: scratch, mountPath: /scratch}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: secret
              secret:
                secretName: "laila-secret"
                defaultMode: 0440 # root and fsGroup
                optional: true # if it is missing, the container starts, logs a one-line error, and exits
            - name: tmp
              emptyDir: {medium: Memory, sizeLimit: 64Mi}
            - {name: scratch, emptyDir: {}}
            - {name: backups, persistentVolumeClaim: {claimName: "backups"}}
