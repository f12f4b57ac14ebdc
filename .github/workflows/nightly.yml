name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [core, programs, web, clusters, dependencies]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases from the history.
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          command: make release-check PARTS=${{ matrix.part }}
          results: ${{ matrix.part }}

  explore:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    concurrency: explore
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Continue the previous night's record
        uses: actions/cache/restore@v5
        with:
          path: .exploration
          key: exploration-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: exploration-
      - uses: ./.github/actions/as-root
        with:
          command: make explore MINUTES=120
          results: exploration
      - if: ${{ !cancelled() }}
        uses: actions/cache/save@v5
        with:
          path: .exploration
          key: exploration-${{ github.run_id }}-${{ github.run_attempt }}
