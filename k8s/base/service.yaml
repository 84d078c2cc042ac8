# A headless Service: it gives every pod a DNS name (laila-0.laila-peers), and lets nodes discover each other. It also
# publishes pods that are not ready, because nodes need to reach each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: laila-peers
  labels:
    app.kubernetes.io/name: laila
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: laila
    app.kubernetes.io/component: node
  ports:
    - name: peers
      port: 7400
      targetPort: peers
      protocol: TCP
    - name: status
      port: 7480
      targetPort: status
      protocol: TCP
