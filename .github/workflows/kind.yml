# Tests the manifests on a real cluster: starts kind on the runner, applies the kind overlay, and runs tests/k8s.
name: kind

on:
  push:
    branches: [main]
  pull_request:
    paths: [".github/workflows/kind.yml", "images/node/**", "k8s/**", "laila/**", "pyproject.toml", "tests/k8s/**"]
  workflow_dispatch:

permissions: {}

concurrency:
  group: kind-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CLUSTER: laila

jobs:
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - name: Set up the environment and build the images
        run: tools/setup && tools/image faults
      - uses: helm/kind-action@v1
        with:
          cluster_name: ${{ env.CLUSTER }}
      - name: Load the images into the cluster
        run: kind load docker-image laila-node:dev laila-faults:dev --name "$CLUSTER"
      - name: Apply the kind overlay
        run: |
          k8s/new-secret
          kubectl apply -k k8s/overlays/kind
          kubectl wait --for=condition=Ready pod --all-namespaces --selector app.kubernetes.io/name=laila --timeout=300s
      - name: Tests
        run: |
          kind get kubeconfig --name "$CLUSTER" >"$RUNNER_TEMP/kubeconfig"
          CI=true LAILA_TEST_KUBECONFIG=$RUNNER_TEMP/kubeconfig .venv/bin/python -m pytest tests/k8s
      - name: Show the cluster's state and logs
        if: failure()
        run: |
          kubectl get all,pvc,events --all-namespaces --output wide
          kubectl logs --all-containers --prefix --tail 200 --selector app.kubernetes.io/name=laila
