# A machine failure loses at most one replica. A pod that cannot be placed stays Pending, and its events say why.
- op: replace
  path: /spec/template/spec/affinity/podAntiAffinity
  value:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: laila
            app.kubernetes.io/component: node
# Machines need the label topology.kubernetes.io/zone, which cloud providers set. If yours lack it, remove this patch.
- op: test
  path: /spec/template/spec/topologySpreadConstraints/0/topologyKey
  value: topology.kubernetes.io/zone
- op: replace
  path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
  value: DoNotSchedule
