# Every job here has fixed seeds. explore.yml tries new ones.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  # These two run every suite of the release tier, and the others only the suites whose code has changed.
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
      - uses: ./.github/actions/toolchains
      - run: sudo env "PATH=$PATH" bash .ci/run

  select-suites:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6 # the version in .python-version
      - id: list
        env:
          SINCE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          names=$(python -m tests.tiers.workflow $SINCE)
          echo "names=$names" >>"$GITHUB_OUTPUT"

  suite:
    needs: select-suites
    if: needs.select-suites.outputs.names != '[]'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.select-suites.outputs.names) }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      - run: sudo env "PATH=$PATH" bash .ci/run ${{ matrix.suite }} SEED=0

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
