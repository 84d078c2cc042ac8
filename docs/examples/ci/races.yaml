name: races
on: {push: {branches: [main]}, pull_request: {}}

permissions:
  contents: read

jobs:
  races:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          submodules: true
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/cache@v4
        with:
          path: lab-runs/campaign-progress
          key: races-${{ github.sha }}
          restore-keys: races-
      - run: pip install -r requirements.txt ./vendor/laila
      - run: laila lab races --known known-findings.txt $ONLY -- pytest --ignore vendor
        env:
          ONLY: ${{ github.event_name == 'pull_request' && '--changed' || '' }}
