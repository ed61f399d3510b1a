name: Set up
description: Install the interpreters and tools that the Makefile expects on PATH.
runs:
  using: composite
  steps:
    # The Makefile uses the oldest version. The nightly packaging tests use all of them.
    - uses: actions/setup-python@v6
      with:
        python-version: |
          3.14
          3.13
          3.12
          3.11
    - run: echo PYTHON=python3.11 >>"$GITHUB_ENV"
      shell: bash
    - uses: actions/setup-node@v6
      with:
        node-version: 22
        package-manager-cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
