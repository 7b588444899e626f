# Installs the archive of `mac-archive.yml` on Macs, and computes with Metal on their paravirtual GPUs.
name: mac-metal

on:
  workflow_call:
    inputs:
      may-fail:
        description: Lets the run pass although a job fails.
        type: boolean
        default: false

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  metal:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    continue-on-error: ${{ inputs.may-fail }}
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: download
        uses: actions/download-artifact@v8
        with:
          name: packages-macos
          path: dist
      - id: install
        name: Install
        timeout-minutes: 5
        run: .github/logged.sh install sh dist/install.sh --from dist
      - id: readme
        name: README's commands on Metal
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 20
        run: PATH=/usr/bin:/bin .github/logged.sh readme .github/readme.sh metal ~/.local/bin/pomona ~/.local/bin/pomona up
      - id: selftest
        name: Self-test on Metal
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 20
        run: .github/selftest.sh metal ~/.local/bin/pomona
      - id: formula
        name: Formula's test, which computes on the GPU
        if: ${{ !cancelled() && steps.download.outcome == 'success' }}
        timeout-minutes: 15
        run: |
          .github/logged.sh formula .github/formula.sh
          .github/logged.sh formula-test brew test local/pomona/pomona
      - if: ${{ always() }}
        uses: ./.github/actions/findings
        with:
          name: metal-${{ matrix.runner }}
          steps: ${{ toJSON(steps) }}
