name: Set up
description: Install the interpreters and tools that the Makefile expects on PATH.
runs:
  using: composite
  steps:
    # The packaging tests install the SDK on 3.15 too. The last version becomes the default.
    - uses: actions/setup-python@v6
      with:
        python-version: |
          3.15
          3.14
    - uses: actions/setup-node@v6
      with:
        node-version: 26
        package-manager-cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
