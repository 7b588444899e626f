#!/usr/bin/env bash
# Runs a command, and keeps its output among the job's findings.
# usage: logged.sh NAME COMMAND...
set -euo pipefail

log=target/findings/$1.log
shift
mkdir -p target/findings
"$@" 2>&1 | tee "$log"
