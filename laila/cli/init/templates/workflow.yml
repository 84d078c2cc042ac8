@+@# Tests the service under faults, and checks that laila's nodes keep their promises as they are configured here.
@-@# Checks that laila's nodes keep their promises as they are configured here.
name: laila
on: [push, pull_request]

permissions:
  contents: read

env:
  LAILA_IMAGE_TAG: "@TAG@" # the tag under which the lab builds its images, and which the project's files name

jobs:
  lab:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # @SOURCE_COMMENT@
      - run: pip install '@REQUIREMENT@' pytest
      - run: laila init # creates a secret, which Git ignores, and without which the files cannot start
@SETUP_STEPS@
@+@      - run: pytest test_tickets.py
      - run: laila lab check lab.toml
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: lab-runs
          path: lab-runs
