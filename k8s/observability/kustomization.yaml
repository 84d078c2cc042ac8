# For clusters with the Prometheus operator (ServiceMonitor and PrometheusRule) and Grafana's dashboard sidecar:
#   kubectl apply -k k8s/observability        in the namespace of the nodes
# The network policy must admit the scraper; see base/networkpolicy.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - servicemonitor.yaml
  - ../chart/monitoring

labels:
  - pairs:
      app.kubernetes.io/name: laila
      app.kubernetes.io/part-of: laila
