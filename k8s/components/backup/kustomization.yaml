# A daily backup of the replicated store to your claim `backups` (docs/operate/kubernetes.md, Back up).
# For S3, patch FOLDER and QUERY (its address), the credentials and the egress, as the chart does for `backup.s3`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources: [backup.yaml]
