# For clusters with the Prometheus operator (ServiceMonitor and PrometheusRule) and Grafana's dashboard sidecar:
#   kubectl apply -k k8s/observability        in the namespace of the nodes
# Without the operator, use the pods' prometheus.io/scrape annotations, copy `groups` from prometheusrule.yaml, and
# import dashboard.json by hand. The network policy must admit the scraper; see base/networkpolicy.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - servicemonitor.yaml
  - prometheusrule.yaml

labels:
  - pairs:
      app.kubernetes.io/name: laila
      app.kubernetes.io/part-of: laila

configMapGenerator:
  - name: laila-dashboard
    files: [laila.json=dashboard.json]
    options:
      disableNameSuffixHash: true # Grafana's sidecar would treat a new name as another dashboard
      labels:
        grafana_dashboard: "1"
