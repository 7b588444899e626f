#!/usr/bin/env bash
# Gives Pomona and mlx_lm.server the same published weights on a hosted Mac's GPU. Both answer a question, and are then
# measured in turn.
# usage: bench.sh PROGRAM PYTHON NAME REPOSITORY      PYTHON has mlx-lm; NAME names the model and its findings
set -euo pipefail

program=$1
python=$2
name=$3
repository=$4
report=target/findings/bench-paravirtual-gpu-$name.json
answers=target/findings/answers-$name.json
model=$(pwd -P)/target/$name
mkdir -p target/findings

# A state folder with only this model, whose path is short enough for a Unix socket.
POMONA_STATE=$(mktemp -d /tmp/pomona.XXXXXX)
export POMONA_STATE POMONA_FIRST_MODEL=none

"$python" - "$repository" "$model" <<'PYTHON'
import sys
import mlx.core as mx
from huggingface_hub import snapshot_download

assert mx.metal.is_available() and mx.default_device() == mx.gpu, "mlx-lm would compute on the CPU"
snapshot_download(sys.argv[1], local_dir=sys.argv[2], allow_patterns=["*.json", "*.jinja", "model*.safetensors"])
PYTHON
"$program" pull --name "$name" "$model"

wait_for() {
    curl -fsS -o /dev/null --max-time 10 --retry 150 --retry-delay 2 --retry-all-errors "$1"
}

# usage: answer ORIGIN MODEL
answer() {
    jq -n --arg model "$2" '{
        model: $model, temperature: 0, max_tokens: 32, chat_template_kwargs: {enable_thinking: false},
        messages: [{role: "user", content: "What is the capital of France?"}]
    }' |
        curl -sS --max-time 300 -H 'Content-Type: application/json' -d @- "$1/v1/chat/completions" |
        jq -r '.choices[0].message.content // tostring'
}

# Runs in a subshell, so that Pomona has ended before `bench` starts its own node.
answer_of_pomona() (
    # In a process group of its own, `up` ends with all its children.
    set -m
    "$program" up </dev/null >"target/findings/up-$name.log" 2>&1 &
    up=$!
    set +m
    trap 'kill -TERM -- "-$up" || true; wait' EXIT
    wait_for http://127.0.0.1:7711/v1/ready && answer http://127.0.0.1:7710 "$name"
)

ours=$(answer_of_pomona) || ours="no answer: see up-$name.log"

"$python" -m mlx_lm server --host 127.0.0.1 --port 8080 --model "$model" >"target/findings/mlx_lm-$name.log" 2>&1 &
server=$!
trap 'kill "$server" || true; wait' EXIT
wait_for http://127.0.0.1:8080/health
theirs=$(answer http://127.0.0.1:8080 "$model") || theirs="no answer: see mlx_lm-$name.log"
jq -n --arg ours "$ours" --arg theirs "$theirs" '{"Pomona": $ours, "mlx_lm.server": $theirs}' | tee "$answers"

"$program" bench "$name" --contexts 1000,4000 --tokens 64 --rounds 3 \
    --against http://127.0.0.1:8080 --against-model "$model" --json >"$report"
if ! jq -e '.engine.backend == "metal" and any(.summary[]; .ratio != null)' "$report" >/dev/null; then
    echo "error: $report has no ratio that was measured with Metal" >&2
    exit 1
fi

# The texts need not be equal, since a near tie may give another token.
if ! jq -e 'all(.[]; contains("Paris"))' "$answers" >/dev/null; then
    echo "error: an answer in $answers is wrong" >&2
    exit 1
fi
