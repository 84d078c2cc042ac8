# One address for clients of the pool `cluster`. It leads to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: laila
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: laila
    app.kubernetes.io/component: node
  ports:
    - name: peers
      port: 7400
      targetPort: peers
      protocol: TCP
