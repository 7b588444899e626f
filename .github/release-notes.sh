#!/usr/bin/env bash
# Prints what a draft release lacks, and what failed on Metal.
# usage: release-notes.sh PACKAGES FINDINGS...      each of FINDINGS is a folder that is named after its runner
set -euo pipefail

packages=$1
shift

for architecture in x86_64 aarch64; do
    if [[ ! -e $packages/pomona-linux-$architecture.tar.gz ]]; then
        echo "- **Linux on $architecture has no packages**: their job failed."
    fi
done

for findings in "$@"; do
    runner=${findings##*/}
    if ! failed=$(jq -er 'with_entries(select(.value.outcome != "success")) | keys | join(", ")' "$findings/steps.json"); then
        echo "- **Metal on $runner has no result**: its job ended early."
    elif [[ -n $failed ]]; then
        echo "- **The job with Metal failed on $runner.** Steps that did not pass: $failed."
    else
        echo "- Metal passed on $runner, with a paravirtual GPU."
    fi
done
