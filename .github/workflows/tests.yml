# This workflow passes actionlint, but has not run yet.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/compat checks out the releases, and skips without them
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - name: Move to the newest allowed versions
        if: github.event_name == 'schedule'
        run: pip install uv && scripts/lock --upgrade
      - run: scripts/test -m "not lab and not other_share"
      - run: scripts/lock --check

  install:
    runs-on: ubuntu-22.04 # its own Python is too old
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: scripts/install --light && ~/.local/bin/swarm doctor
      - run: scripts/quickstart

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    env:
      SWARM_DEVICE: cpu
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: scripts/setup dev
      - run: .venv/bin/swarm doctor
      - name: Train with two real peers
        run: .venv/bin/swarm demo --peers 2 --max-seconds 60
      - run: .venv/bin/python -m pytest -n 2 tests/unit/averaging tests/unit/network tests/unit/train
