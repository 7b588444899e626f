# Builds the packages of a tag, installs each on its platform, and attaches them to a draft release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        # The packages need the glibc of these runners, 2.39, or a newer one.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: cargo xtask dist --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - id: install
        name: Install the archive, and remove the build
        run: |
          mv target/dist dist && rm -rf target
          sh dist/install.sh --from dist
      - id: readme
        name: README's commands
        timeout-minutes: 20
        run: .github/readme.sh cpu ~/.local/bin/pomona ~/.local/bin/pomona up
      - id: selftest
        name: Self-test
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        timeout-minutes: 20
        run: .github/selftest.sh cpu ~/.local/bin/pomona
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          # The Mac's artifact has the same script, and `publish` unpacks all artifacts into one folder at once.
          path: |
            dist
            !dist/install.sh
          if-no-files-found: error

  mac-archive:
    uses: ./.github/workflows/mac-archive.yml
    with:
      url: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

  mac-metal:
    needs: mac-archive
    uses: ./.github/workflows/mac-metal.yml
    with:
      may-fail: true

  # Waits for all jobs, but needs only the Mac's package.
  publish:
    needs: [linux, mac-archive, mac-metal]
    if: ${{ !cancelled() && needs.mac-archive.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: dist
      - uses: actions/download-artifact@v8
        continue-on-error: true
        with:
          name: findings-metal-macos-15
          path: metal/macos-15
      - uses: actions/download-artifact@v8
        continue-on-error: true
        with:
          name: findings-metal-macos-26
          path: metal/macos-26
      - name: Let a second run of the script update
        run: sed -i "s|/releases/download/$GITHUB_REF_NAME|/releases/latest/download|" dist/install.sh
      - name: Name what is missing or failed
        shell: bash
        run: .github/release-notes.sh dist metal/macos-15 metal/macos-26 | tee notes.md "$GITHUB_STEP_SUMMARY"
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file notes.md --generate-notes --repo "$GITHUB_REPOSITORY" dist/*
        env:
          GH_TOKEN: ${{ github.token }}
