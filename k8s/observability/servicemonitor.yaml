# Scrapes every pod behind the headless Service, including those that are not ready.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: laila
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: laila
  endpoints:
    - port: status
      path: /metrics
      interval: 15s
      relabelings:
        - {action: replace, targetLabel: job, replacement: laila}
