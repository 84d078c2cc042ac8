# Runs all checks and tests on each supported Python version, using the runner's container engine.
#
# All workflows pin actions to their major version tag, which maintainers move with each fix, so fixes need no commit
# here. Dependabot (.github/dependabot.yml) reports new major versions. If you cannot trust these tags, replace them
# with hashes (`zizmor --fix=all` does that), and let Dependabot update those.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
  workflow_call: # a release waits for this workflow

permissions: {}

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests of upgrades find the earlier release in the history
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
          package-manager-cache: false
      - name: Install system packages
        run: tools/lib/debian-packages | tools/lib/prepare-runner
        shell: bash
      # As root, which the tests of disks, cgroups and namespaces need. In CI, a test fails instead of being skipped.
      - name: Checks and tests
        run: sudo --preserve-env=CI,CONDA env "PATH=$PATH" ./tools/test --all
      - name: Logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.python }}
          path: .build/logs
          include-hidden-files: true
          retention-days: 7

  # A report for maintainers, without a threshold. It does not count the code that runs in nodes and containers.
  coverage:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    permissions:
      contents: read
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
      - name: Measure branch coverage
        run: |
          ./tools/setup --no-containers
          .venv/bin/uv pip install --python .venv/bin/python --constraint constraints.txt --group coverage
          sudo --preserve-env=CI,CONDA env "PATH=$PATH" \
            ./tools/test --all --only-tests -p pytest_cov --cov --cov-report=html
          sudo chown "$USER" .coverage
          .venv/bin/coverage report --format=markdown --skip-covered >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: htmlcov

  # The scripts in tools/ need Linux, and these runners have no container engine, so run pytest without the lab.
  macos:
    name: macOS, Python ${{ matrix.python }}
    runs-on: macos-15
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install
        run: python -m pip install --constraint constraints.txt --editable '.[test]'
      - name: Tests
        run: >-
          python -m pytest tests/platforms/macos_checks.py tests/platforms/test_pollers.py tests/peering
          tests/artifacts tests/stores tests/agents
          tests/codec/test_codec.py tests/codec/test_codec_arrays.py tests/pools/test_entries.py
          tests/pools/backends/test_memory_pool.py tests/pools/backends/test_filesystem_pool.py tests/pools/backends/test_sqlite_pool.py
