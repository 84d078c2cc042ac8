# A system that knows nothing about the lab: two web servers in front of one store.
namespace: notes
resources: [objects.yaml]
configMapGenerator:
  - name: code
    files: [server.py]
