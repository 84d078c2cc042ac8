resources: [etcd.yaml]
