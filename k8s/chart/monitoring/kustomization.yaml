# Lets k8s/observability use the chart's rules and dashboard: kustomize reads no single file outside its directory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [prometheusrule.yaml]

configMapGenerator:
  - name: laila-dashboard
    files: [laila.json=dashboard.json]
    options:
      disableNameSuffixHash: true # Grafana's sidecar would treat a new name as another dashboard
      labels:
        grafana_dashboard: "1"
