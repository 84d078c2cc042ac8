# Tests the chart, the manifests and the lab's driver on a real cluster, which the command makes with kind.
name: kubernetes

on:
  push:
    branches: [main]
  pull_request:
    paths:
      - .github/workflows/kubernetes.yml
      - docs/operate/kubernetes.md
      - k8s/**
      - laila/**
      - pyproject.toml
      - tests/k8s/**
      - tools/**
  workflow_dispatch:

permissions: {}

concurrency:
  group: kubernetes-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  kubernetes:
    runs-on: ubuntu-24.04 # it has conda, which installs kind, kubectl and Helm
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade starts from the image of an earlier commit
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: ./tools/test --kubernetes
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: kubernetes-logs
          path: .build/logs
          include-hidden-files: true
