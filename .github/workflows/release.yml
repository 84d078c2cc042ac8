# Publishes a vX.Y.Z tag to PyPI with trusted publishing, so no password or token is stored. One-time setup: add this
# workflow as a trusted publisher on PyPI (owner, repository, release.yml, environment pypi). On GitHub, the `pypi`
# environment can require approval.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}
  cancel-in-progress: false # never interrupt a release halfway

jobs:
  tests:
    uses: $/.github/workflows/tests.yml
    permissions:
      contents: read

  build:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Check that the tag, the version and the changelog agree
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml | head -n1)
          [[ $GITHUB_REF_NAME == "v$version" ]] || { echo "::error::tag $GITHUB_REF_NAME is not v$version"; exit 1; }
          grep -q "^## $version ([0-9]" CHANGELOG.md || { echo "::error::CHANGELOG.md has no date for $version"; exit 1; }
      - name: Build
        env:
          LAILA_BUILD: release # laila/version.py
        run: |
          python -m pip install build twine
          SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) python -m build
          python -m twine check --strict dist/*
      - name: Test the wheel in a clean environment
        run: |
          python -m venv "$RUNNER_TEMP/fresh"
          "$RUNNER_TEMP/fresh/bin/pip" install dist/*.whl
          "$RUNNER_TEMP/fresh/bin/laila" secret new >/dev/null
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  images: # and the Helm chart
    needs: build
    uses: $/.github/workflows/images.yml
    permissions: # the permissions that its jobs need
      contents: read
      packages: write
      id-token: write
      attestations: write

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write # for trusted publishing, and to sign the attestations
      attestations: write
      contents: read
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist/
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          attestations: true
