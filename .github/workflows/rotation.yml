# Runs a seventh of the full tier each night, so that every lab test runs once a week.
# This file has been checked with actionlint, but has not run on GitHub yet.
name: rotation

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  select:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.select.outputs.parts }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - id: select
        shell: bash
        run: .ci/rotation "$(date -u +%u)" | jq -Rnr '"parts=\([inputs])"' >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.part }}
    needs: select
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.select.outputs.parts) }}
    env:
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # several parts run earlier releases
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      # Root is needed for network namespaces and to install missing packages.
      - name: Run the tests
        run: sudo env NEXUS_PYTHON="$(command -v python3)" CI=true ./inv test --full "$PART"
