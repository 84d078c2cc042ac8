# For secret rotation: every node also accepts a second secret. Use it as an override file for replicated.yaml or
# shared-volume.yaml; docs/operate/compose.md has the steps.
services:
  node1: &both
    environment: {LAILA_ALSO_ACCEPT: /run/secrets/laila_other_secret}
    secrets: [laila_secret, laila_other_secret]
  node2: *both
  node3: *both

secrets:
  laila_other_secret:
    file: ${LAILA_OTHER_SECRET_FILE:-./other-secret.txt}
