# Builds the packages of a tag on each platform, and attaches them to a draft release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        # Programs need the glibc that they were built with, or a newer one.
        runner: [ubuntu-22.04, ubuntu-22.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      MACOSX_DEPLOYMENT_TARGET: "14.0"
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install -y libopenblas-dev patchelf
      - run: rustup default 1.95
      - run: cargo xtask dist --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - name: Install the archive, and chat without the build
        run: |
          mv target/dist dist && rm -rf target
          sh dist/install.sh --from dist --prefix "$RUNNER_TEMP"
          "$RUNNER_TEMP/bin/pomona" up &
          curl -fsS --retry 60 --retry-delay 3 --retry-all-errors http://127.0.0.1:7711/v1/ready
          "$RUNNER_TEMP/bin/pomona" chat --temperature 0 "What is the capital of France?" | grep Paris
          kill $!
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist

  publish:
    needs: build
    runs-on: ubuntu-22.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Let a second run of the script update
        run: sed -i "s|/releases/download/$GITHUB_REF_NAME|/releases/latest/download|" install.sh
      - run: gh release create "$GITHUB_REF_NAME" --draft --generate-notes --repo "$GITHUB_REPOSITORY" ./*
        env:
          GH_TOKEN: ${{ github.token }}
