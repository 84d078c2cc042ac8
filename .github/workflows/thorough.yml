# Runs what takes too long for every change: the whole thorough suite, and all mutants.
name: thorough

on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions: {}

concurrency:
  group: thorough-${{ github.ref }}

jobs:
  thorough:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180  # on two cores the suite takes about 90 minutes
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        include:
          - {name: suite, command: ./tools/test --thorough}
          - {name: mutants, command: ./tools/mutants}
          - {name: lowest, command: ./tools/lowest}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install system packages
        run: |
          sudo apt-get update
          # The runner has a browser already, and Ubuntu's package of it is a snap.
          tools/lib/debian-packages | awk 'NF && $1 !~ /^chromium/ { print $1 }' |
            xargs sudo apt-get install --yes --no-install-recommends
      # As root, because the tests of disks, cgroups and namespaces are skipped otherwise.
      - run: sudo env "PATH=$PATH" "CONDA=$CONDA" CI=true ${{ matrix.command }}
      - name: Logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.name }}
          path: .build/logs
          include-hidden-files: true
          retention-days: 7
