#!/usr/bin/env bash
# Measures Pomona in turn with mlx_lm.server, both with the published bf16 weights on a hosted Mac's GPU.
# usage: bench.sh PROGRAM PYTHON      PYTHON has mlx-lm
set -euo pipefail

program=$1
python=$2
report=target/findings/bench-paravirtual-gpu.json
model=$(pwd -P)/target/smollm2
mkdir -p target/findings

"$python" - "$model" <<'PYTHON'
import sys
import mlx.core as mx
from huggingface_hub import snapshot_download

assert mx.metal.is_available() and mx.default_device() == mx.gpu, "mlx-lm would compute on the CPU"
snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", local_dir=sys.argv[1], allow_patterns=["*.json", "model.safetensors"])
PYTHON
"$program" pull --name smollm2 "$model"

"$python" -m mlx_lm server --host 127.0.0.1 --port 8080 --model "$model" >target/findings/mlx_lm.log 2>&1 &
server=$!
trap 'kill "$server" || true' EXIT
curl -fsS --max-time 10 --retry 60 --retry-delay 2 --retry-all-errors http://127.0.0.1:8080/health

"$program" bench smollm2 --contexts 1000,4000 --tokens 64 --rounds 3 \
    --against http://127.0.0.1:8080 --against-model "$model" --json >"$report"
if ! jq -e '.engine.backend == "metal" and any(.summary[]; .ratio != null)' "$report" >/dev/null; then
    echo "error: $report has no ratio that was measured with Metal" >&2
    exit 1
fi
