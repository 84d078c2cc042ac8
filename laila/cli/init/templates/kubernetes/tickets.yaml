apiVersion: apps/v1
kind: Deployment
metadata:
  name: tickets
spec:
  replicas: 2
  selector:
    matchLabels: {app: tickets}
  template:
    metadata:
      labels:
        app: tickets
        laila.peer: allowed # for the nodes' NetworkPolicy
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 5
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # or each mount of a claim would open private files to the group
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tickets
          # For a service with an image of its own, replace these two lines, and remove the volume `program`.
          image: laila-node
          command: [python3, /app/tickets.py]
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1} # tests begin when it passes
          env:
            # The Service of the nodes, the pool, and this application's name.
            - {name: LAILA_STORE, value: "laila://laila:7400/cluster/tickets"}
            - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
            - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
            - {name: LAILA_STATE_DIR, value: /tmp/state}
          resources:
            requests: {cpu: 20m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: program, mountPath: /app, readOnly: true}
            - {name: credential, mountPath: /run/secrets/laila, readOnly: true}
      volumes:
        - {name: program, configMap: {name: tickets}}
        - {name: credential, secret: {secretName: laila-tickets-credential, defaultMode: 0440}}
---
apiVersion: v1
kind: Service
metadata:
  name: tickets
spec:
  selector: {app: tickets}
  ports: [{name: http, port: 8000}]
