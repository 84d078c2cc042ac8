# Builds amd64 and arm64 images with an SBOM and provenance, using the commit's timestamp. Pull requests build the
# images but do not push them. For a tag, the Helm chart is published beside them.
name: images

on:
  push:
    branches: [main]
  pull_request:
    paths: [".github/workflows/images.yml", ".dockerignore", "images/**", "pyproject.toml"]
  workflow_dispatch:
  workflow_call: # the release workflow publishes the images of a tag after the tests have passed

permissions: {}

concurrency:
  group: images-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  REGISTRY: ghcr.io
  BASE_IMAGE: python:3.15-slim

jobs:
  node:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write # push to the repository's own packages
      id-token: write # sign the attestation as this workflow
      attestations: write
    outputs:
      name: ${{ steps.name.outputs.name }}
      digest: ${{ steps.build.outputs.digest }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compute the image name and labels
        id: name
        run: |
          echo "name=${REGISTRY}/${GITHUB_REPOSITORY,,}/node" >>"$GITHUB_OUTPUT"
          echo "epoch=$(git log -1 --format=%ct)" >>"$GITHUB_OUTPUT"
          echo "created=$(git log -1 --format=%cd --date=format-local:%Y-%m-%dT%H:%M:%SZ)" >>"$GITHUB_OUTPUT"
          echo "version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml | head -n1)" >>"$GITHUB_OUTPUT"
        env:
          TZ: UTC
      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - uses: docker/login-action@v3
        if: github.event_name != 'pull_request'
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Resolve the base image digest
        id: base
        run: |
          digest=$(docker buildx imagetools inspect "$BASE_IMAGE" --format '{{.Manifest.Digest}}')
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: docker/metadata-action@v5
        id: metadata
        with:
          images: ${{ steps.name.outputs.name }}
          tags: |
            type=pep440,pattern={{version}}
            type=ref,event=branch
            type=ref,event=pr
          labels: |
            org.opencontainers.image.title=laila node
            org.opencontainers.image.description=A peer: its memory is served to other peers over mutual TLS
            org.opencontainers.image.licenses=MIT
            org.opencontainers.image.version=${{ steps.name.outputs.version }}
            org.opencontainers.image.created=${{ steps.name.outputs.created }}
            org.opencontainers.image.documentation=${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}/docs/reference/settings.md
            org.opencontainers.image.base.name=${{ env.BASE_IMAGE }}
            org.opencontainers.image.base.digest=${{ steps.base.outputs.digest }}
      - uses: docker/build-push-action@v6
        id: build
        with:
          context: .
          file: images/node/Dockerfile
          platforms: linux/amd64,linux/arm64
          build-args: |
            BASE_IMAGE=${{ env.BASE_IMAGE }}@${{ steps.base.outputs.digest }}
            LAILA_BUILD=${{ github.ref_type == 'tag' && 'release' || github.sha }}
          tags: ${{ steps.metadata.outputs.tags }}
          labels: ${{ steps.metadata.outputs.labels }}
          sbom: true
          provenance: mode=max
          # rewrite-timestamp also covers whiteouts, so the same commit always gives the same layers.
          outputs: type=image,push=${{ github.event_name != 'pull_request' }},rewrite-timestamp=true
        env:
          SOURCE_DATE_EPOCH: ${{ steps.name.outputs.epoch }}
      - uses: actions/attest-build-provenance@v3
        if: github.event_name != 'pull_request'
        with:
          subject-name: ${{ steps.name.outputs.name }}
          subject-digest: ${{ steps.build.outputs.digest }}
          push-to-registry: true

  chart:
    needs: node
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write # push beside the image
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker/login-action@v3 # Helm uses Docker's credentials
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Publish the Helm chart
        run: |
          PATH=$(tools/lib/conda-forge helm4 kubernetes-helm=4):$PATH
          tools/release/chart "$IMAGE" dist
          helm push dist/laila-*.tgz "oci://${IMAGE%/*}/charts"
        env:
          IMAGE: ${{ needs.node.outputs.name }}

  scan:
    needs: node
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      packages: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker/login-action@v3
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Scan for known vulnerabilities
        run: |
          tools/setup --no-containers
          docker pull --quiet "$IMAGE"
          tools/release/sbom "$IMAGE" >sbom.cdx.json
          status=0
          tools/release/scan "$IMAGE" | tee --append "$GITHUB_STEP_SUMMARY" || status=$?
          ((status == 0 || status == 3))
        shell: bash
        env:
          IMAGE: ${{ needs.node.outputs.name }}@${{ needs.node.outputs.digest }}
      - uses: actions/upload-artifact@v4
        with:
          name: sbom
          path: sbom.cdx.json
