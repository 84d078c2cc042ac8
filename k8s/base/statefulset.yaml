# Three nodes, each with a name, an address and a volume that persist across restarts, rescheduling and updates.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: laila
spec:
  serviceName: laila-peers
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: laila
      app.kubernetes.io/component: node
  podManagementPolicy: Parallel # nodes start in any order; after an outage none waits for another
  updateStrategy:
    type: RollingUpdate # one node at a time; the next only after this one has been ready for minReadySeconds
    rollingUpdate: {partition: 0}
  minReadySeconds: 15 # time to connect to its peers and catch up
  revisionHistoryLimit: 5
  persistentVolumeClaimRetentionPolicy: # never delete data automatically
    whenDeleted: Retain
    whenScaled: Retain
  template:
    metadata:
      labels:
        app.kubernetes.io/name: laila
        app.kubernetes.io/component: node
        app.kubernetes.io/part-of: laila
      annotations:
        kubectl.kubernetes.io/default-container: node
        prometheus.io/scrape: "true"
        prometheus.io/port: "7480"
        prometheus.io/path: /metrics
    spec:
      serviceAccountName: laila
      automountServiceAccountToken: false
      enableServiceLinks: false # variables such as LAILA_PEERS_PORT of other services look like settings
      # Longer than LAILA_GRACE plus the time to close links and pools.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # lets the node write to the volumes and read the secret
        fsGroupChangePolicy: OnRootMismatch # only once, or it would restore group permissions that nodes removed
        seccompProfile:
          type: RuntimeDefault
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity: # two replicas on one machine fail together
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: laila
                    app.kubernetes.io/component: node
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: laila
              app.kubernetes.io/component: node
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: laila
              app.kubernetes.io/component: node
      containers:
        - name: node
          image: laila-node:dev
          imagePullPolicy: IfNotPresent
          envFrom:
            - configMapRef:
                name: laila-node
          env: # order matters: a variable must be defined before it is referenced
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: LAILA_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: LAILA_ADVERTISE
              value: $(LAILA_NAME).laila-peers.$(POD_NAMESPACE).svc:7400
          ports:
            - name: peers
              containerPort: 7400
              protocol: TCP
            - name: status
              containerPort: 7480
              protocol: TCP
          # These two probes do not depend on peers: a partitioned node is healthy, and a restart would not fix the
          # network. /healthz responds from startup, even while pools and replicas are being opened.
          startupProbe:
            httpGet:
              path: /healthz
              port: status
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
            terminationGracePeriodSeconds: 60
          livenessProbe:
            httpGet:
              path: /healthz
              port: status
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6 # a node on a busy machine is slow, not dead
            terminationGracePeriodSeconds: 60 # a hung node is not held like a healthy one
          # /readyz checks the pools, and reports a hung disk after 5 seconds. A node is ready only as a voter
          # that knows a leader, so that the PodDisruptionBudget keeps the other nodes running during a rebuild.
          readinessProbe:
            httpGet:
              path: /readyz
              port: status
            periodSeconds: 5
            timeoutSeconds: 7
            failureThreshold: 2
          # A node that fails to start logs the reason last, so it appears in the pod's status.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            privileged: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
              ephemeral-storage: 64Mi
            limits:
              cpu: "1"
              memory: 512Mi # includes the files in /tmp
              ephemeral-storage: 1Gi # includes the log
          volumeMounts:
            - name: state
              mountPath: /var/lib/laila
            - name: secret
              mountPath: /run/secrets/laila
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: secret
          secret:
            secretName: laila-secret
            defaultMode: 0440 # root and fsGroup
            optional: true # if it is missing, the node starts, logs a one-line error, and exits
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
