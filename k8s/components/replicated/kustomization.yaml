# Every node serves a replica of the store `store` (docs/operate/replicas.md), on its existing volume.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources: [service.yaml, rbac.yaml]

configMapGenerator:
  - name: laila-node
    behavior: merge
    literals:
      - LAILA_REPLICAS=store=/var/lib/laila/replica
      - LAILA_STATEFULSET=laila
      # The pools of the base, and `cluster`. Its list creates the store if the number of pods cannot be read.
      - "LAILA_POOLS=scratch=memory,durable=sqlite:/var/lib/laila/durable.sqlite,files=filesystem:/var/lib/laila/files,\
        cluster=laila://laila-0.laila-peers:7400,laila-1.laila-peers:7400,laila-2.laila-peers:7400/store"
    options:
      immutable: true

# For `kubectl exec laila-0 -- laila replicas …`. The pod's own replica knows the other members.
patches:
  - target: {kind: StatefulSet, name: laila}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: LAILA_STORE
          value: laila://$(LAILA_NAME).laila-peers.$(POD_NAMESPACE).svc:7400/store
  # The token is for rbac.yaml. A terminating pod keeps serving while the majority needs it, for up to 12 hours.
  # Karpenter ignores the disruption budget once a machine has only that much time left. EKS Auto Mode gives it a day.
  - target: {kind: StatefulSet, name: laila}
    patch: |
      - op: replace
        path: /spec/template/spec/automountServiceAccountToken
        value: true
      - op: replace
        path: /spec/template/spec/terminationGracePeriodSeconds
        value: 43200
      - op: add
        path: /spec/template/spec/containers/0/lifecycle
        value:
          preStop:
            exec:
              command: [laila, may-stop, --hook]
  # A policy cannot select the API server by name. To narrow this rule, add its addresses at /spec/egress/2/to.
  - target: {kind: NetworkPolicy, name: laila}
    patch: |
      - op: add
        path: /spec/egress/-
        value:
          ports:
            - {port: 443, protocol: TCP}
            - {port: 6443, protocol: TCP}
            - {port: 8443, protocol: TCP}
