# Pods that do nothing, for test_pod_faults.py. They stop at once, so a successor may be scheduled on the old claim.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: db}
    spec:
      replicas: 2
      serviceName: db
      selector: {matchLabels: {app: db}}
      volumeClaimTemplates:
        - metadata: {name: data}
          spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
      template:
        metadata: {labels: {app: db}}
        spec:
          containers:
            - &idle
              name: idle
              image: laila-node:dev
              command: [sh, -c, "trap 'exit 0' TERM; sleep 86400 & wait"]
              securityContext: {runAsUser: 0}
              volumeMounts: [{name: data, mountPath: /data}]
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: db}
    spec: {maxUnavailable: 1, selector: {matchLabels: {app: db}}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: web, labels: {app: web}}
    spec: *claim
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 1
      selector: {matchLabels: {app: web}}
      template:
        metadata: {labels: {app: web}}
        spec:
          containers: [*idle]
          volumes: [{name: data, persistentVolumeClaim: {claimName: web}}]
