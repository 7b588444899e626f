# Runs README's commands and the tests on Linux and macOS, runs our kernels with Metal, benchmarks beside mlx_lm.server,
# installs the Mac archive, and checks advisories.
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

env:
  # The GPU of a hosted Mac is paravirtual, and lacks bf16.
  POMONA_ENGINE_DEVICE: cpu

jobs:
  # With the Rust that rustup gives a newcomer. The other jobs have the oldest one that Pomona supports.
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
        with:
          rust: stable
      - run: .github/readme.sh target/release/pomona cargo xtask up
      - run: target/release/pomona selftest --json
      - run: cargo xtask test

  # `cargo xtask verify` works without a network, and so cannot fetch the database of advisories.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: pip install --require-hashes -r xtask/mlx/deny.txt
      - run: cargo-deny check advisories

  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - if: runner.os == 'Linux'
        run: echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - if: runner.os == 'macOS'
        run: brew install micromamba prometheus
      - name: Test under macOS's default limit of open files
        run: |
          ulimit -Sn 256
          .ci/run
      - name: Check the documentation with rustdoc
        run: cargo xtask verify

  # Fails unless Metal compiled and ran every kernel. A hosted Mac only compiles the launches in bf16; the repository's
  # variable METAL_RUNNER can name a real one, which runs no pull requests.
  kernels:
    runs-on: ${{ github.event_name == 'push' && vars.METAL_RUNNER || 'macos-26' }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: cargo xtask test kernels
        env:
          POMONA_TEST_BF16_SOURCES: ${{ runner.temp }}/bf16
      - name: Compile the kernels in bf16 with Metal
        if: runner.environment == 'github-hosted'
        env:
          # The Command Line Tools have no compiler for Metal.
          DEVELOPER_DIR: /Applications/Xcode.app/Contents/Developer
        run: |
          xcrun metal --version || xcodebuild -downloadComponent MetalToolchain
          headers=(target/py/metal-*/mlx/include)
          for kernel in $(git grep -ho 'name: c"pomona_[a-z_]*' node/engine/src | cut -d '"' -f 2); do
            for source in "$RUNNER_TEMP/bf16/$kernel"-*.metal; do
              # The languages of macOS 14 and 26.
              for language in metal3.1 metal4.0; do
                xcrun metal -std="$language" -fno-fast-math -I "${headers[0]}" -c "$source" -o "$RUNNER_TEMP/kernel.air"
              done
            done
          done

  # Both servers compute in f32 on the CPU, so this tests the command, and says nothing of a Mac's GPU.
  bench:
    runs-on: macos-26
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: cargo xtask build
      - name: Install mlx-lm
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install -r xtask/mlx/oracle.txt
          cat >"$RUNNER_TEMP/on_cpu.py" <<'PYTHON'
          import runpy
          import mlx.core as mx
          mx.set_default_device(mx.cpu)
          mx.metal.is_available = lambda: False
          runpy.run_module("mlx_lm", run_name="__main__")
          PYTHON
      - name: Measure Pomona in turn with mlx_lm.server
        run: |
          mlx_lm=("$RUNNER_TEMP/venv/bin/python" "$RUNNER_TEMP/on_cpu.py")
          model=$(cd "$RUNNER_TEMP" && pwd -P)/smollm2
          "${mlx_lm[@]}" convert --hf-path HuggingFaceTB/SmolLM2-135M-Instruct --dtype float32 --mlx-path "$model"
          target/release/pomona pull --name smollm2 "$model"
          mkdir bench
          "${mlx_lm[@]}" server --host 127.0.0.1 --port 8080 --model "$model" >bench/mlx_lm.log 2>&1 &
          server=$!
          trap 'kill "$server"' EXIT
          curl -fsS --max-time 10 --retry 60 --retry-delay 2 --retry-all-errors http://127.0.0.1:8080/health
          target/release/pomona bench smollm2 --contexts 1000,4000 --tokens 64 --rounds 3 \
            --against http://127.0.0.1:8080 --against-model "$model" --json >bench/bench.json
          jq -e 'any(.summary[]; .ratio != null)' bench/bench.json
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: bench-macos
          path: bench

  mac-archive:
    uses: ./.github/workflows/mac-archive.yml
