# An application on the shared volume of the release `files`. It needs the nodes' group, but may be any user.
apiVersion: batch/v1
kind: Job
metadata:
  name: share
spec:
  template:
    spec:
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: share
          image: laila-node:dev
          command:
            - python3
            - -c
            - |
              import laila, laila.locks
              with laila.locks.connect("/mnt/shared/locks") as locks, locks.lock("planning"):
                  with laila.SharedArtifactStore("/mnt/shared/maif") as store:
                      store.create("plan", "shared")
                      print(store.load("plan").get_content_list()[-1]["text"])
          env:
            - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
            - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
            - {name: LAILA_STATE_DIR, value: /tmp/laila}
          volumeMounts:
            - {name: secret, mountPath: /run/secrets/laila, readOnly: true}
            - {name: shared, mountPath: /mnt/shared}
          resources: {requests: {cpu: 100m, memory: 128Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumes:
        - {name: secret, secret: {secretName: files-laila-write-credential, defaultMode: 0440}}
        - {name: shared, persistentVolumeClaim: {claimName: files-laila-shared}}
