# A tag vX.Y.Z goes to PyPI by trusted publishing: no password or token is kept anywhere. Once, on PyPI, the project is told to
# trust this workflow (owner, repository, release.yml, environment pypi); on GitHub, the environment `pypi` may ask for approval.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}
  cancel-in-progress: false # half a release is worse than two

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
          python-version: "3.13"
      - name: Tag, version and changelog agree
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml | head -n1)
          [[ $GITHUB_REF_NAME == "v$version" ]] || { echo "::error::the tag is $GITHUB_REF_NAME, the version $version"; exit 1; }
          grep -q "^## $version" CHANGELOG.md || { echo "::error::CHANGELOG.md says nothing of $version"; exit 1; }
      - name: Build
        run: |
          python -m pip install build twine
          SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) python -m build
          python -m twine check --strict dist/*
      - name: The wheel works by itself
        run: |
          python -m venv "$RUNNER_TEMP/fresh"
          "$RUNNER_TEMP/fresh/bin/pip" install dist/*.whl
          "$RUNNER_TEMP/fresh/bin/laila" secret new >/dev/null
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  images:
    needs: build
    uses: $/.github/workflows/images.yml
    permissions: # what the jobs of that workflow ask for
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
      id-token: write # what PyPI trusts, and what signs the attestations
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
