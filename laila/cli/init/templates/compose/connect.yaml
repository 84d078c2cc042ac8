# To connect a service of yours, give it these settings here.
#
# services:
#   your-service:
#     networks: [peers, default] # omit `default` if your files name its networks
#     secrets: [{source: laila_app_credential, target: laila_secret}] # `laila credential create` makes others
#     environment:
#       LAILA_STORE: laila://laila:7400/cluster/app # for laila.connect(); `app` is what its credential allows
#       LAILA_SECRET_FILE: /run/secrets/laila_secret
#       LAILA_STATE_DIR: /tmp/state
#
# A service that mounts this folder, as with `.:/app`, could read the cluster's secret. Hide it from each such service:
#
#     tmpfs: [/app/laila-cluster]
