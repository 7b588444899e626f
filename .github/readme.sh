#!/usr/bin/env bash
# Starts Pomona, runs README's commands for the other terminal, and fails unless the engine has the given back end.
# usage: readme.sh metal|cpu PROGRAM START_COMMAND...      PROGRAM replaces README's target/bin/pomona
set -euo pipefail

backend=$1
program=$2
shift 2
commands=$(grep -E '^(target/bin/pomona (chat|status)|curl )' "$(dirname "$0")/../README.md")

# In a process group of its own, the start command ends with all its children.
set -m
"$@" </dev/null &
server=$!
set +m
trap 'kill -TERM -- "-$server" || true; wait' EXIT

# The start may include a build.
deadline=$((SECONDS + 3600))
until curl -fs -o /dev/null --max-time 10 http://127.0.0.1:7711/v1/ready; do
    if ! kill -0 "$server" || ((SECONDS > deadline)); then
        echo "error: '$*' did not become ready" >&2
        exit 1
    fi
    sleep 2
done

curl() {
    command curl -sS --fail-with-body --max-time 300 "$@"
}

while IFS= read -r line; do
    printf '\n$ %s\n' "$line"
    case $line in
        curl*) eval "$line" ;;
        *) eval "\"\$program\" ${line#* }" ;;
    esac </dev/null
done <<<"$commands"

answer=$("$program" chat --temperature 0 --max-tokens 10 'What is the capital of France?' </dev/null)
printf '\n%s\n' "$answer"
[[ $answer == *Paris* ]] || exit 1

# An engine that finds no GPU answers on the CPU. The node's report may reach the coordinator after the answer.
for _ in $(seq 30); do
    found=$("$program" nodes --json </dev/null | sed -n 's/.*"backend": *"\([^"][^"]*\)".*/\1/p' | sort -u)
    [[ -z $found ]] || break
    sleep 1
done
if [[ $found != "$backend" ]]; then
    echo "error: the engine computes with '$found', not with $backend" >&2
    exit 1
fi
