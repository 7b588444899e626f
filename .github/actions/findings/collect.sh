#!/usr/bin/env bash
# Records the outcomes of a job's steps, raw sensor readings and crash reports, and writes the job's summary.
# usage: collect.sh NAME STEPS_AS_JSON
# Without `-e`, since a failed job leaves files out or cut short.
set -uo pipefail

mkdir -p target/findings/sensors
cd target/findings || exit
printf '%s\n' "$2" >steps.json

record() {
    "${@:2}" >"sensors/$1.txt" 2>&1
}

record pmset pmset -g
record pmset-batt pmset -g batt
record pmset-assertions pmset -g assertions
record ioreg-input ioreg -c IOHIDSystem -d 4
record ioreg-root ioreg -n Root -d 1
record sysctl sysctl hw machdep.cpu vm.swapusage kern.memorystatus_vm_pressure_level
record vm_stat vm_stat
cp ~/Library/Logs/DiagnosticReports/pomona* . 2>/dev/null

summarize_steps() {
    printf '### %s\n\n| step | outcome |\n|---|---|\n' "$1"
    jq -r 'to_entries[] | "| \(.key) | \(.value.outcome) |"' steps.json
}

summarize_selftest() {
    printf '\n| self-test | verdict | found |\n|---|---|---|\n'
    jq -r '.selftest
        | (.error // empty | "| | failed | \(.) |"),
          (.steps[] | select(.verdict == "failed" or (.name | IN("system", "engine", "kernels")))
            | "| \(.name) | \(.verdict) | \(.found // "" | gsub("[\n|]"; " ")) |")' selftest.json
}

summarize_answers() {
    printf '\n| %s | answer |\n|---|---|\n' "$1"
    jq -r 'to_entries[] | "| \(.key) | \(.value | gsub("[\n|]"; " ")) |"' "$1"
}

summarize_bench() {
    printf "\n**%s has speeds of a paravirtual GPU, which predict none of a real Mac.**\n\n" "$1"
    jq -r 'def rounded: if . then . * 100 | round / 100 else "" end;
        "\(.machine.chip), \(.engine.backend), \(.engine.precision). The side `other` is mlx_lm.server.\n",
        "| phase | context | streams | side | tokens/s | ratio |\n|---|---|---|---|---|---|",
        (.summary[] | "| \(.phase) | \(.context) | \(.streams) | \(.side) | \(.tok_s | rounded) | \(.ratio | rounded) |")
    ' "$1"
}

{
    summarize_steps "$1"
    [[ ! -s selftest.json ]] || summarize_selftest
    for file in answers-*.json; do
        [[ ! -s $file ]] || summarize_answers "$file"
    done
    for file in bench-paravirtual-gpu-*.json; do
        [[ ! -s $file ]] || summarize_bench "$file"
    done
    printf '\nThe artifact findings-%s has the reports, raw sensor readings and logs.\n' "$1"
} | tee summary.md >>"$GITHUB_STEP_SUMMARY"
