# Checks the pinned dependencies for known vulnerabilities.
name: Audit

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  python:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        pins:
          - cluster/constraints.txt # The container image
          - tools/constraints.txt # All extras and the development tools
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: pip install 'pip-audit>=2.10,<3'
      - run: pip-audit --strict --no-deps --disable-pip --requirement "$PINS"
        env:
          PINS: ${{ matrix.pins }}

  javascript:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
          package-manager-cache: false
      # The package has no dependencies of its own. Its lock file pins the peers and the build tools.
      - run: npm audit --package-lock-only
        working-directory: client/js
