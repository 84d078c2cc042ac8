apiVersion: v1
kind: Namespace
metadata:
  name: notes
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  serviceName: store
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store, notes: allowed}}
    spec:
      terminationGracePeriodSeconds: 3600
      securityContext: {runAsNonRoot: true, runAsUser: 1234, fsGroup: 1234, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: server
          image: laila-node:dev
          command: [/opt/laila/bin/python3, -uS, /code/server.py]
          env:
            - {name: ANTITHESIS_SDK_LOCAL_OUTPUT, value: /tmp/assertions}
            - {name: TOKEN, valueFrom: {secretKeyRef: {name: access, key: token}}}
          ports: [{name: http, containerPort: 8000}]
          resources: {requests: {cpu: 100m}}
          readinessProbe: {httpGet: {port: http}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 30}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: code, mountPath: /code}, {name: data, mountPath: /data}]
      volumes: [{name: code, configMap: {name: code}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: store}
spec:
  selector: {app: store}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web, notes: allowed}
      annotations: {kubectl.kubernetes.io/default-container: server}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsNonRoot: true, runAsUser: 1234, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: sidecar
          image: laila-node:dev
          command: [sleep, infinity]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        - name: server
          image: laila-node:dev
          command: [/opt/laila/bin/python3, -uS, /code/server.py, store]
          env: [{name: PATH, value: /nowhere}] # as if the image had no shell
          ports: [{name: http, containerPort: 8000}]
          resources: {requests: {cpu: 100m}}
          readinessProbe: {httpGet: {port: http}, periodSeconds: 1, timeoutSeconds: 5}
          livenessProbe: {httpGet: {port: http}, periodSeconds: 1, failureThreshold: 15}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: code, mountPath: /code}]
      volumes: [{name: code, configMap: {name: code}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: notes}
spec:
  podSelector: {}
  ingress:
    - from: [{podSelector: {matchLabels: {notes: allowed}}}]
      ports: [{port: 8000}]
