name: campaign
on: {push: {branches: [main]}, pull_request: {}}

permissions:
  contents: read

jobs:
  campaign:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          submodules: true
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            lab-runs/campaign-progress
            lab-runs/failing-schedules
          key: campaign-${{ github.sha }}
          restore-keys: campaign-
      - run: pipx install './vendor/laila[lab]'
      - run: laila lab campaign compose.yaml $ONLY -- docker compose run --rm app pytest
        env:
          ONLY: ${{ github.event_name == 'pull_request' && '--changed' || '' }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: lab-runs
          path: lab-runs
