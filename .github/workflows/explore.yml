# The search for faults with new seeds. A failure here is a finding, which does not change the result of CI.
name: Explore

on:
  schedule:
    - cron: "17 3 * * 4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  explore:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        search: [soak, stalls, programs, scenarios, schedules]
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      - run: sudo env "PATH=$PATH" bash .ci/run explore SUITE=${{ matrix.search }} MINUTES=60
