# Eight workers that share out tasks, in the namespace of the chart's release `laila`:
#
#   kubectl create configmap workers --from-file=compose/worker.py
#   sed "s|laila-node:dev|$IMAGE:$TAG|" k8s/examples/workers.yaml | kubectl apply -f -
#
# With the topology `shared-volume`, set LAILA_STORE to /mnt/shared/jobs, and uncomment the two lines for that volume.
apiVersion: batch/v1
kind: Job
metadata:
  name: workers
spec:
  parallelism: 8 # no `completions`: a worker succeeds only when all tasks have a result
  backoffLimit: 24 # for all workers together
  template:
    metadata:
      labels: {laila.peer: allowed} # for the nodes' NetworkPolicy
    spec:
      restartPolicy: Never # the Job replaces a failed pod, whose log stays
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # on a shared volume, this must be the nodes' group
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: laila-node:dev
          command: [python3, /app/worker.py]
          workingDir: /tmp
          env:
            - {name: LAILA_STORE, value: "laila://laila:7400/cluster"}
            - {name: TASKS, value: "100"}
            - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
            - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
            - {name: LAILA_STATE_DIR, value: /tmp/state}
          resources:
            requests: {cpu: 20m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: program, mountPath: /app, readOnly: true}
            - {name: credential, mountPath: /run/secrets/laila, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            # - {name: shared, mountPath: /mnt/shared}
      volumes:
        - {name: program, configMap: {name: workers}}
        - {name: credential, secret: {secretName: laila-write-credential, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
        # - {name: shared, persistentVolumeClaim: {claimName: laila-shared}}
