#!/usr/bin/env bash
# Runs the self-test, keeps its report, and fails unless the engine had the given back end.
# usage: selftest.sh metal|cpu PROGRAM
set -euo pipefail

backend=$1
program=$2
report=target/findings/selftest.json
"$(dirname "$0")/logged.sh" selftest "$program" selftest --report "$report"

# An engine that finds no GPU passes on the CPU.
found=$(jq -r '.selftest.steps[] | select(.name == "engine").details.backend' "$report")
if [[ $found != "$backend" ]]; then
    echo "error: the engine computed with $found, not with $backend" >&2
    exit 1
fi
