# replicated: every node keeps a replica of one store, and serves it as the pool `cluster`.
# shared-volume: all nodes mount one ReadWriteMany volume at /mnt/shared.
# postgres, s3: the nodes are stateless, and serve the pool `cluster` from your server (see `server`).
# An installed release cannot change its topology.
topology: replicated

# The number of nodes. Three tolerate one failure, five tolerate two, and nine are the most. Members join and
# leave by themselves.
replicaCount: 3

image:
  # The published chart names the published image here.
  repository: laila-node
  # A string: YAML would read 1.0 as 1, and 0123456 as 42798. Use quotes, or --set-string.
  tag: dev
  digest: "" # sha256:…; takes precedence over the tag
  pullPolicy: IfNotPresent
imagePullSecrets: [] # [{name: my-registry}]

# The name of the StatefulSet, and the prefix of all other names. The default is RELEASE-laila, or RELEASE if that
# contains "laila". In a parent chart, an alias takes the place of "laila".
fullnameOverride: ""

secret:
  # A Secret of your own, with the keys `secret` and `also-accept` (empty except during a rotation). By default,
  # `helm install` generates NAME-secret, which no upgrade, rollback or uninstall touches.
  # `helm template` and Argo CD never generate one.
  # Each install and upgrade derives the credentials from it: those below, and NAME-read-credential and
  # NAME-write-credential, which are for all pools and applications.
  existingSecret: ""

# Each of these becomes the Secret NAME-KEY-credential, and may `read` or `write` only the listed applications of the
# pool `cluster`. Changing or removing one here does not end the old one; `laila credential revoke` does. To replace a
# revoked one, raise its `generation`, which begins at 1. The topology shared-volume has none.
credentials:
  app: {write: [app]}
  # reporting: {read: [app], write: [reports], generation: 2}

# The nodes' environment (docs/reference/settings.md). These variables take precedence over those that the chart sets.
# Each value is a string or {valueFrom: …}, so quote numbers and words like yes. LAILA_GRACE is a number of seconds.
env:
  LAILA_GRACE: 20
  # Each should be at most a tenth of the memory limit. Only replicated and filesystem pools take larger values.
  LAILA_LIMITS: max_body=48MiB,body_budget=48MiB

resources:
  requests: {cpu: 100m, memory: 256Mi, ephemeral-storage: 64Mi}
  limits: {cpu: "1", memory: 512Mi, ephemeral-storage: 1Gi} # memory includes /tmp, and storage includes the log

# Each node's own volume. Kubernetes does not let an upgrade change these values. Claims are never deleted.
persistence:
  size: 10Gi
  storageClass: "" # the cluster's default; the class must honour fsync

# For the topology shared-volume. The claim remains after an uninstall.
sharedVolume:
  size: 10Gi
  storageClass: "" # must support ReadWriteMany
  existingClaim: ""
  # An export of your NFS server, instead of a storage class. Give it group 10001 and mode 2770.
  nfs:
    server: ""
    path: /
    mountOptions: [] # laila needs none; for example [nfsvers=4.2]

# For the topologies postgres and s3.
server:
  # The Secret whose key `url` holds the server's address with its password. The default is NAME-server. The network
  # policy opens port 5432 or 443; for another port, set networkPolicy.extraEgress.
  existingSecret: ""

# How long an updated pod must be ready before the next one is updated.
minReadySeconds: 15
# For the topology replicated: the longest time that a terminating pod keeps serving because the majority needs it.
# Keep it well below the terminationGracePeriod of Karpenter's machines, which is a day on EKS Auto Mode: Karpenter
# ignores the disruption budget once a machine has only this much time left.
terminationGracePeriodSeconds: 43200

# Whether nodes are spread over machines and zones if possible (preferred), or else stay Pending (required).
spread:
  machines: preferred
  zones: preferred
affinity: {} # a podAntiAffinity here replaces that of spread.machines
nodeSelector:
  kubernetes.io/os: linux
tolerations: []
priorityClassName: ""

commonLabels: {} # for all objects and pods
podLabels: {}
podAnnotations: {}
extraVolumes: []
extraVolumeMounts: []

# These satisfy the restricted Pod Security level. On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001 # lets the node write to the volumes and read the secret
  fsGroupChangePolicy: OnRootMismatch # only once, or it would restore group permissions that nodes removed
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  privileged: false
  readOnlyRootFilesystem: true
  runAsNonRoot: true
  capabilities: {drop: [ALL]}

serviceAccount:
  create: true
  name: "" # the default is the name of the StatefulSet
  annotations: {}
rbac:
  # A Role that lets the nodes read the size of their own StatefulSet. Members join and leave only with this right.
  create: true

# Except for the topology shared-volume: the Service that leads to any ready node.
service:
  type: ClusterIP
  annotations: {}

podDisruptionBudget:
  enabled: true # drains and evictions stop one node at a time

networkPolicy:
  enabled: true
  # Who may connect, besides pods in this namespace with the label `NAME.peer: allowed`. Items of a policy's `from`.
  clients: []
  # Who may read the status port, besides pods in this namespace with the label `NAME.metrics: allowed`.
  scrapers:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
      podSelector:
        matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [prometheus]}]
  dns:
    port: 53
    to:
      - namespaceSelector:
          matchLabels: {kubernetes.io/metadata.name: kube-system}
        podSelector:
          matchExpressions: [{key: k8s-app, operator: In, values: [kube-dns, node-local-dns]}]
      - ipBlock: {cidr: 169.254.20.10/32} # NodeLocal DNSCache
      - ipBlock: {cidr: 169.254.169.254/32} # Cloud DNS for GKE; the metadata server's own port stays closed
      # EKS Auto Mode, with either default range for Services. With another, use the nameserver of a pod's resolv.conf.
      - ipBlock: {cidr: 10.100.0.10/32}
      - ipBlock: {cidr: 172.20.0.10/32}
  # A policy cannot select the API server by name, so by default its usual ports are open to every address.
  # To narrow this, see: kubectl get endpointslice kubernetes --namespace default
  apiServer:
    cidrs: []
    ports: [443, 6443, 8443]
  extraEgress: [] # egress rules, such as one for a pool's database

# For the topology replicated: a CronJob that runs `laila backup create`. Set either existingClaim or s3.url.
backup:
  enabled: false
  schedule: "0 3 * * *" # in UTC
  keep: 14 # older backups of the same store are deleted; 0 keeps all
  existingClaim: "" # a claim of your own, so that it outlives the release
  s3:
    url: "" # s3://BUCKET/FOLDER?region=REGION, with &endpoint=https://HOST for servers other than AWS
    existingSecret: "" # with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    serviceAccountName: "" # or an account that is bound to a role, by IRSA or EKS Pod Identity
    egress: [{ports: [{port: 443, protocol: TCP}]}] # the network policy's rules for reaching the server
  activeDeadlineSeconds: 21600 # a Job that is stuck would block all later ones
  resources: # ephemeral storage buffers a few large artifacts or entries at a time
    requests: {cpu: 100m, memory: 256Mi, ephemeral-storage: 64Mi}
    limits: {cpu: "1", memory: 512Mi, ephemeral-storage: 10Gi}

monitoring:
  # These two need the Prometheus operator, which often selects them by a label such as `release`.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's sidecar. One dashboard shows all releases, so enable it for only one of them.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
