# Everything that must hold, for each Python that laila is for. The container engine is the runner's own.
#
# In all workflows here: actions are named by the tag of their major version, which their makers move to each fix, so that
# a fix needs no commit of ours; Dependabot (.github/dependabot.yml) tells of new majors. A team that must not trust these tags
# replaces them by hashes (`zizmor --fix=all` does it) and lets Dependabot move those.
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
        python: ["3.11", "3.12", "3.13", "3.14"]
    env:
      CI: "true" # container tests must run
      LAILA_TEST_THOROUGH: ${{ github.event_name == 'schedule' && '1' || '' }} # as ./tools/test --thorough
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # Tests that miss one of these are skipped and say so: tools/lib/debian-packages has the reasons.
      - name: What tests use beside Python
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends e2fsprogs etcd-server fonts-dejavu-core gcc iproute2 iptables \
            pgbouncer pgpool2 postgresql redis-server shellcheck
      - name: Checks and tests
        run: ./tools/test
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
          python-version: "3.13"
      - name: Measure branch coverage
        run: |
          ./tools/setup --no-containers
          .venv/bin/uv pip install --python .venv/bin/python --constraint constraints.txt --group coverage
          ./tools/test --only-tests --cov --cov-report=html
          .venv/bin/coverage report --format=markdown --skip-covered >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: htmlcov

  # The scripts in tools/ need Linux, and these runners have no container engine: so pip and pytest, without the lab.
  macos:
    name: macOS, Python ${{ matrix.python }}
    runs-on: macos-15
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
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
          tests/artifacts tests/codec/test_codec.py tests/codec/test_codec_arrays.py tests/test_entries.py tests/test_futures.py
          tests/pools/test_memory_pool.py tests/pools/test_filesystem_pool.py tests/pools/test_sqlite_pool.py
