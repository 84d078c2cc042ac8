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
    timeout-minutes: 360  # the most that GitHub allows; the suite is divided to stay below it
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        include:
          - {name: containers, command: ./tools/test --thorough tests/container}
          - {name: finder, command: ./tools/test --thorough tests/finder}
          - {name: guests, command: ./tools/test --thorough tests/guest}
          - {name: lab, command: ./tools/test --thorough tests/lab tests/promises}
          - name: others
            command: >-
              ./tools/test --thorough --ignore=tests/container --ignore=tests/finder --ignore=tests/guest
              --ignore=tests/lab --ignore=tests/promises
          - {name: mutants, command: ./tools/mutants}
          - {name: lowest, command: ./tools/lowest}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests of upgrades find the earlier release in the history
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
          package-manager-cache: false
      - name: Install system packages
        run: tools/lib/debian-packages | tools/lib/prepare-runner
        shell: bash
      # As root, which the tests of disks, cgroups and namespaces need.
      - run: sudo --preserve-env=CI,CONDA env "PATH=$PATH" ${{ matrix.command }}
      - name: Logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.name }}
          path: .build/logs
          include-hidden-files: true
          retention-days: 7
