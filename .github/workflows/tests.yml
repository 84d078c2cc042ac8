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
    env:
      CI: "true" # container tests must run
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # Tests that need a missing package are skipped; tools/lib/debian-packages says what each one is for.
      - name: Install system packages
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends e2fsprogs etcd-server fonts-dejavu-core gcc iproute2 iptables \
            pgbouncer pgpool2 postgresql redis-server shellcheck
      - name: Checks and tests
        run: ./tools/test --all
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
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Measure branch coverage
        run: |
          ./tools/setup --no-containers
          .venv/bin/uv pip install --python .venv/bin/python --constraint constraints.txt --group coverage
          ./tools/test --all --only-tests -p pytest_cov --cov --cov-report=html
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
          tests/codec/test_codec.py tests/codec/test_codec_arrays.py tests/pools/test_entries.py tests/peering/test_futures.py
          tests/pools/backends/test_memory_pool.py tests/pools/backends/test_filesystem_pool.py tests/pools/backends/test_sqlite_pool.py
