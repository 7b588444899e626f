name: toolchain
description: Installs what README asks of a machine that builds Pomona.

inputs:
  rust:
    description: The toolchain to install; by default the oldest one that Pomona supports.
    default: "1.100"

runs:
  using: composite
  steps:
    - shell: bash
      env:
        RUST: ${{ inputs.rust }}
      run: rustup toolchain install "$RUST" --profile minimal --component clippy,rustfmt,rust-docs && rustup default "$RUST"
    - if: runner.os == 'Linux'
      uses: actions/setup-python@v7
      with:
        python-version: "3.11"
    - if: runner.os == 'Linux'
      shell: bash
      run: sudo apt-get update && sudo apt-get install -y libopenblas-dev patchelf
    # Users need no Xcode.
    - if: runner.os == 'macOS'
      shell: bash
      run: sudo xcode-select --switch /Library/Developer/CommandLineTools
