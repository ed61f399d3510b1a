name: Nightly

on:
  schedule:
    - cron: "17 2 * * 1-6"
    - cron: "17 2 * * 0" # On Sundays, and when started by hand, the weekly parts run too.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        name: Read the parts from the Makefile
        shell: bash
        run: make "$LIST" | jq --raw-input --raw-output '"parts=\(split(" "))"' >>"$GITHUB_OUTPUT"
        env:
          LIST: ${{ github.event.schedule == '17 2 * * 1-6' && 'list-daily-parts' || 'list-parts' }}

  test:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # This tier creates namespaces, mounts file systems and installs packages. sudo resets PATH.
      # tee runs without sudo, so the runner's user owns the log.
      - name: Run the part
        shell: bash # Enables pipefail.
        timeout-minutes: 85 # Leaves time to save the log of a part that hangs.
        run: |
          sudo env "PATH=$PATH" make test-nightly PART="$NIGHTLY_PART" 2>&1 |
            tee "$RUNNER_TEMP/$NIGHTLY_PART.log"
        env:
          NIGHTLY_PART: ${{ matrix.part }}
      - name: Save the log
        if: always()
        uses: actions/upload-artifact@v6
        with:
          name: nightly-${{ matrix.part }}-attempt-${{ github.run_attempt }}
          path: ${{ runner.temp }}/${{ matrix.part }}.log
