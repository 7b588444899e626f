name: toolchain
description: Installs what README asks of a machine that builds Pomona.

runs:
  using: composite
  steps:
    - shell: bash
      run: rustup toolchain install 1.95 --profile minimal --component clippy,rustfmt,rust-docs && rustup default 1.95
    - if: runner.os == 'Linux'
      uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - if: runner.os == 'Linux'
      shell: bash
      run: sudo apt-get update && sudo apt-get install -y libopenblas-dev patchelf
    # Users need no Xcode.
    - if: runner.os == 'macOS'
      shell: bash
      run: sudo xcode-select --switch /Library/Developer/CommandLineTools
