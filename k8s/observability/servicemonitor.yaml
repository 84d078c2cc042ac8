# Scrapes every pod behind the headless Service, including those that are not ready.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: laila
spec:
  jobLabel: app.kubernetes.io/name # job="laila"
  selector:
    matchLabels:
      app.kubernetes.io/name: laila
  endpoints:
    - port: status
      path: /metrics
      interval: 15s
      scrapeTimeout: 10s
