# Runs README's commands and the tests on Linux and macOS, runs our kernels with Metal, benchmarks beside mlx_lm.server,
# installs the Mac archive, and checks advisories.
#
# A step runs whenever what it needs is there. Long steps have their own time limits, so that a hang hides no later step.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  # With the Rust that rustup gives a newcomer. The other jobs have the oldest one that Pomona supports.
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 210
    env:
      BACKEND: ${{ startsWith(matrix.runner, 'macos') && 'metal' || 'cpu' }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: toolchain
        uses: ./.github/actions/toolchain
        with:
          rust: stable
      - id: readme
        name: README's commands
        timeout-minutes: 75
        run: .github/logged.sh readme .github/readme.sh "$BACKEND" target/bin/pomona cargo xtask up
      - id: selftest
        name: Self-test
        if: ${{ !cancelled() && hashFiles('target/bin/pomona') != '' }}
        timeout-minutes: 20
        run: .github/selftest.sh "$BACKEND" target/bin/pomona
      - id: first-tier
        name: First tier of tests
        if: ${{ !cancelled() && steps.toolchain.outcome == 'success' }}
        timeout-minutes: 100
        run: .github/logged.sh first-tier cargo xtask test
      - if: ${{ always() && runner.os == 'macOS' }}
        uses: ./.github/actions/findings
        with:
          name: readme-${{ matrix.runner }}
          steps: ${{ toJSON(steps) }}

  # `cargo xtask verify` works without a network, and so cannot fetch the database of advisories.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: pip install --require-hashes -r xtask/mlx/deny.txt
      - run: cargo-deny check advisories

  # Unlike `.ci/run`, runs the whole second tier, also after a failed first one.
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    env:
      # A hosted Mac has 7 GB, and the second tier runs many engines at once.
      POMONA_ENGINE_DEVICE: cpu
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: toolchain
        uses: ./.github/actions/toolchain
      - id: tools
        name: Install the tools that the runner lacks
        run: |
          if [ "$RUNNER_OS" = macOS ]; then
            brew install micromamba prometheus
          else
            echo "$CONDA/condabin" >>"$GITHUB_PATH"
            sudo apt-get install -y --no-install-recommends zsh
          fi
      - id: first-tier
        name: First tier, under macOS's default limit of open files
        if: ${{ !cancelled() && steps.toolchain.outcome == 'success' }}
        timeout-minutes: 100
        run: |
          ulimit -Sn 256
          .github/logged.sh first-tier cargo xtask test
      - id: second-tier
        name: Second tier, under the same limit
        if: ${{ !cancelled() && steps.toolchain.outcome == 'success' }}
        timeout-minutes: 120
        run: |
          ulimit -Sn 256
          .github/logged.sh second-tier cargo xtask test slow
      - id: verify
        name: Lints, and the documentation with rustdoc
        if: ${{ !cancelled() && steps.toolchain.outcome == 'success' }}
        timeout-minutes: 40
        run: .github/logged.sh verify cargo xtask verify
      - id: selftest
        name: Self-test on the CPU
        if: ${{ !cancelled() && runner.os == 'macOS' && hashFiles('target/ci/pomona') != '' }}
        timeout-minutes: 20
        run: .github/selftest.sh cpu target/ci/pomona
      - if: ${{ always() && runner.os == 'macOS' }}
        uses: ./.github/actions/findings
        with:
          name: test-${{ matrix.runner }}
          steps: ${{ toJSON(steps) }}

  # Fails unless Metal compiled and ran every kernel. The repository's variable METAL_RUNNER can name a real Mac, which
  # runs no pull requests.
  kernels:
    runs-on: ${{ github.event_name == 'push' && vars.METAL_RUNNER || 'macos-26' }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: toolchain
        uses: ./.github/actions/toolchain
      - id: kernels
        name: Kernels on Metal
        timeout-minutes: 85
        run: .github/logged.sh kernels cargo xtask test kernels
      - id: selftest
        name: Self-test on Metal
        if: ${{ !cancelled() && hashFiles('target/ci/pomona') != '' }}
        timeout-minutes: 20
        run: .github/selftest.sh metal target/ci/pomona
      - if: ${{ always() }}
        uses: ./.github/actions/findings
        with:
          name: kernels
          steps: ${{ toJSON(steps) }}

  # A hosted Mac's GPU is paravirtual, so its speeds predict none of a real Mac.
  bench:
    runs-on: macos-26
    timeout-minutes: 195
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: toolchain
        uses: ./.github/actions/toolchain
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - id: build
        name: Build
        if: ${{ !cancelled() && steps.toolchain.outcome == 'success' }}
        timeout-minutes: 60
        run: .github/logged.sh build cargo xtask build --release
      - id: mlx-lm
        name: Install mlx-lm
        if: ${{ !cancelled() }}
        timeout-minutes: 10
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install -r xtask/mlx/oracle.txt
      - id: bench
        name: Measure Pomona in turn with mlx_lm.server, on a paravirtual GPU
        if: ${{ !cancelled() && steps.build.outcome == 'success' && steps.mlx-lm.outcome == 'success' }}
        timeout-minutes: 45
        run: >-
          .github/logged.sh bench-smollm2 .github/bench.sh target/bin/pomona "$RUNNER_TEMP/venv/bin/python"
          smollm2 HuggingFaceTB/SmolLM2-135M-Instruct
      # The smallest model of the family that README recommends.
      - id: bench-qwen
        name: The same with Qwen 3.5 in 4 bits
        if: ${{ !cancelled() && steps.build.outcome == 'success' && steps.mlx-lm.outcome == 'success' }}
        timeout-minutes: 45
        run: >-
          .github/logged.sh bench-qwen .github/bench.sh target/bin/pomona "$RUNNER_TEMP/venv/bin/python"
          qwen mlx-community/Qwen3.5-0.8B-4bit
      - id: selftest
        name: Self-test on Metal
        if: ${{ !cancelled() && steps.build.outcome == 'success' }}
        timeout-minutes: 20
        run: .github/selftest.sh metal target/bin/pomona
      - if: ${{ always() }}
        uses: ./.github/actions/findings
        with:
          name: bench
          steps: ${{ toJSON(steps) }}

  mac-archive:
    uses: ./.github/workflows/mac-archive.yml

  mac-metal:
    needs: mac-archive
    if: ${{ !cancelled() }}
    uses: ./.github/workflows/mac-metal.yml
