name: Set up
description: Install the interpreters and tools that the Makefile expects on PATH.
inputs:
  python-version:
    description: The version of Python with which the Makefile creates the virtual environment.
    default: "3.11"
runs:
  using: composite
  steps:
    # The nightly packaging tests use all supported versions.
    - uses: actions/setup-python@v6
      with:
        python-version: |
          3.14
          3.13
          3.12
          3.11
    - run: echo "PYTHON=python$PYTHON_VERSION" >>"$GITHUB_ENV"
      shell: bash
      env:
        PYTHON_VERSION: ${{ inputs.python-version }}
    - uses: actions/setup-node@v6
      with:
        node-version: 22
        package-manager-cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
