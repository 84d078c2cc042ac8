apiVersion: v1
kind: Service
metadata:
  name: etcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members must find each other to become ready
  selector: {app: etcd}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: etcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  replicas: 3
  serviceName: etcd
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: etcd}
  template:
    metadata:
      labels: {app: etcd}
    spec:
      enableServiceLinks: false # etcd takes variables that begin with ETCD_ for settings
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      initContainers:
        - name: join
          image: laila-etcd-membership:dev
          args: [join]
          resources: {requests: {cpu: 100m}}
          volumeMounts: [{name: data, mountPath: /data}]
      containers:
        - name: etcd
          image: laila-etcd:dev
          args: [--config-file, /data/config.json]
          resources: {requests: {cpu: 100m}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          readinessProbe: # only a voting member that has caught up answers a linearizable read
            exec:
              command: [etcdctl, get, health, --command-timeout=2s]
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts: [{name: data, mountPath: /data}]
        - name: promote
          image: laila-etcd-membership:dev
          args: [promote]
          resources: {requests: {cpu: 100m}}
          env:
            # A test's few kilobytes are copied at once. This stands for the time that a real database takes.
            - {name: CATCH_UP_SECONDS, value: "10"}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
