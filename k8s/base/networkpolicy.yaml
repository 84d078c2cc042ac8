# Ingress: links from nodes and from pods labelled `laila.peer: allowed`, and Prometheus scrapes of the status port.
# Egress: links to nodes, and DNS. Policies are additive, so add another one for anything else that a node needs, such
# as a pool's database. Kubelet probes, `kubectl exec` and `kubectl port-forward` are not affected.
# Pods that are not ours are selected by expressions, because kustomize adds its common labels to every `matchLabels`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: laila
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: laila
      app.kubernetes.io/component: node
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: laila
              app.kubernetes.io/component: node
        - podSelector: # your programs are peers too
            matchExpressions:
              - {key: laila.peer, operator: In, values: [allowed]}
      ports:
        - port: 7400
          protocol: TCP
    - from: # the status port exposes no secrets, but it does reveal node names and addresses
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
          podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [prometheus]}
        - podSelector:
            matchExpressions:
              - {key: laila.metrics, operator: In, values: [allowed]}
      ports:
        - port: 7480
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: laila
              app.kubernetes.io/component: node
      ports:
        - port: 7400
          protocol: TCP
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchExpressions:
              - {key: k8s-app, operator: In, values: [kube-dns, node-local-dns]} # CoreDNS has the first label too
        - ipBlock:
            cidr: 169.254.20.10/32 # NodeLocal DNSCache
        - ipBlock:
            cidr: 169.254.169.254/32 # Cloud DNS for GKE
        - ipBlock:
            cidr: 10.100.0.10/32 # this and the next: EKS Auto Mode, with its default ranges for Services
        - ipBlock:
            cidr: 172.20.0.10/32
      ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
