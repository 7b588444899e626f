# Links the Mac archive on Linux, and installs it on Macs as a user would. A release needs these checks and no others.
name: mac-archive

on:
  workflow_call:
    inputs:
      url:
        description: Address under which the archive will be published.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  link:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: cargo xtask dist --target aarch64-apple-darwin ${URL:+--url "$URL"}
        env:
          URL: ${{ inputs.url }}
      - uses: actions/upload-artifact@v7
        with:
          name: packages-macos
          path: target/dist
          if-no-files-found: error

  install:
    needs: link
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 100
    env:
      # Metal must not block a release, so `mac-metal.yml` tries it on other machines.
      POMONA_ENGINE_DEVICE: cpu
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: download
        uses: actions/download-artifact@v8
        with:
          name: packages-macos
          path: dist
      - id: quarantine
        name: Refuse a quarantined archive
        timeout-minutes: 5
        run: |
          cp -R dist quarantined
          xattr -w com.apple.quarantine '0081;00000000;Safari;' quarantined/*.tar.gz
          if .github/logged.sh quarantine sh quarantined/install.sh --from quarantined; then exit 1; fi
          grep 'xattr -d' target/findings/quarantine.log
      - id: install
        name: Install with the system's tools alone
        if: ${{ !cancelled() && steps.download.outcome == 'success' }}
        timeout-minutes: 5
        run: PATH=/usr/bin:/bin .github/logged.sh install sh dist/install.sh --from dist
      - id: signatures
        name: Signatures
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        run: codesign --verify --strict --verbose ~/.local/libexec/pomona/{pomona,pomona-engine,mlx/*.dylib}
      - id: readme
        name: README's commands on the CPU
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 20
        run: PATH=/usr/bin:/bin .github/logged.sh readme .github/readme.sh cpu ~/.local/bin/pomona ~/.local/bin/pomona up
      - id: selftest
        name: Self-test on the CPU
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 20
        run: .github/selftest.sh cpu ~/.local/bin/pomona
      - id: daemon
        name: Daemon
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 10
        run: .github/logged.sh daemon .github/launchd.sh ~/.local/bin/pomona
      - id: uninstall
        name: Uninstall
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 5
        run: .github/logged.sh uninstall sh dist/install.sh --uninstall
      - id: formula
        name: Formula
        if: ${{ !cancelled() && steps.download.outcome == 'success' }}
        timeout-minutes: 25
        run: |
          .github/logged.sh formula .github/formula.sh
          codesign --verify --strict --verbose "$(brew --prefix pomona)"/libexec/pomona/{pomona,pomona-engine,mlx/*.dylib}
          .github/logged.sh formula-readme .github/readme.sh cpu pomona pomona up
      - if: ${{ always() }}
        uses: ./.github/actions/findings
        # A failed upload says nothing about the package.
        continue-on-error: true
        with:
          name: install-${{ matrix.runner }}
          steps: ${{ toJSON(steps) }}
