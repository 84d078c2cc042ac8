# Pods that need the token ask for it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: laila
automountServiceAccountToken: false
