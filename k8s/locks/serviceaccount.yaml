# For the pods that take locks (`serviceAccountName: laila-locks`). They need its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: laila-locks
automountServiceAccountToken: true
