name: CI

on:
  push:
    branches: [main]
  pull_request:
  # These two also run `make test-all`, with a job for each suite.
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # some tests run earlier releases
      - run: sudo bash .ci/run

  suites:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: |
          python3 >>"$GITHUB_OUTPUT" <<'END'
          import json
          from tests.tiers.suites import SUITES
          print("names=" + json.dumps([each.name for each in SUITES if each.tier == "release"]))
          END

  test-all:
    needs: suites
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.suites.outputs.names) }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - run: sudo bash .ci/run ${{ matrix.suite }}

  newest-python:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: make test PYTHON=python3.14 FAIL_ON_SKIP=1 # the suites' Debian has only Python 3.11

  engine:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install # the one that rust-toolchain.toml pins
        working-directory: flashblocks/execution/evm/engine
      - run: make engine
      - run: git diff --exit-code
