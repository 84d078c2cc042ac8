# The same etcd with a common mistake: a pod counts as ready as soon as its port is open.
resources: [../manifests]
patches:
  - target: {kind: StatefulSet, name: etcd}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/readinessProbe
        value: {tcpSocket: {port: client}, periodSeconds: 1}
