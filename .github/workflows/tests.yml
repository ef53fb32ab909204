# This workflow passes actionlint, but has not run yet.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 1 * * *" # all tests
    - cron: "17 4 * * 1" # the newest versions of the libraries

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ github.event.schedule }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Move to the newest allowed versions
        if: github.event.schedule == '17 4 * * 1'
        run: pip install uv && scripts/lock --upgrade
      - run: scripts/setup dev
      - run: scripts/lock --check
      - name: Test as root, which the lab needs
        run: sudo --preserve-env env "PATH=$PATH" ${{ github.event.schedule && 'scripts/test --all' || '.ci/run' }}

  install:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-22.04, ubuntu-24.04-arm, macos-15] # the installer must download Python
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      SWARM_DEVICE: cpu
    steps:
      - uses: actions/checkout@v5
      - run: scripts/install --light && ~/.local/bin/swarm doctor
      - run: scripts/start HuggingFaceTB/SmolLM2-135M-Instruct examples/appointments.jsonl --check
      - if: runner.os == 'macOS'
        run: .venv/bin/python -c "import bitsandbytes, kernels"
      - run: scripts/quickstart

  windows:
    runs-on: windows-2025
    timeout-minutes: 40
    env:
      SWARM_HOME: C:\swarm-home
    defaults:
      run:
        shell: powershell # the version that comes with Windows
    steps:
      - uses: actions/checkout@v5
      - name: Install
        run: |
          scripts/install.ps1
          if ($LASTEXITCODE) { exit $LASTEXITCODE }
          Add-Content $env:GITHUB_PATH (Split-Path (Get-Command swarm).Source)
      - run: swarm doctor
      - run: swarm start HuggingFaceTB/SmolLM2-135M-Instruct examples/appointments.jsonl --epochs 0.2
      - run: swarm export my-export
      - run: swarm chat my-export --prompt "Dentist on 3 May at noon"
      - name: Test what differs between systems
        run: |
          $python = Join-Path (uv tool dir) swarm-train/Scripts/python.exe
          & $python -m pip install -c constraints.txt pytest pytest-timeout hypothesis setuptools
          & $python -m pytest tests/windows tests/unit/host tests/unit/home tests/unit/ui/test_journal.py tests/unit/peer/test_child_peer.py

  wsl:
    runs-on: windows-2025
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
      - uses: Vampire/setup-wsl@v6
        with:
          distribution: Ubuntu-24.04
          additional-packages: python3-pip python3-venv
      - name: Train in WSL2
        shell: wsl-bash {0}
        run: cp -r . ~/swarm && cd ~/swarm && scripts/quickstart

  arm:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    env:
      SWARM_DEVICE: cpu
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/setup dev
      - run: .venv/bin/swarm doctor
      - name: Train with two real peers
        run: .venv/bin/swarm demo --peers 2 --max-seconds 60
      - run: .venv/bin/python -m pytest -n 2 tests/unit/averaging tests/unit/network tests/unit/train tests/unit/checkpoint
