# Store the output of `laila secret new` under the key laila/cluster, property `secret`. The property `also-accept` is
# empty except during a rotation.
apiVersion: external-secrets.io/v1 # v1beta1 before External Secrets 0.14
kind: ExternalSecret
metadata:
  name: laila-secret
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
spec:
  refreshInterval: 5m
  secretStoreRef:
    kind: ClusterSecretStore
    name: your-store
  target:
    name: laila-secret
    creationPolicy: Owner
    deletionPolicy: Retain # keep the Secret if it disappears from the store
  data:
    - secretKey: secret
      remoteRef:
        key: laila/cluster
        property: secret
    - secretKey: also-accept
      remoteRef:
        key: laila/cluster
        property: also-accept
