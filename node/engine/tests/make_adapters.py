"""Adapters for tiny models, as `mlx_lm.lora` saves them, with mlx-lm's logits after the models' prompt.
usage: PYTHONPATH=target/py/oracle python3 node/engine/tests/make_adapters.py
mlx and mlx-cpu 0.32.5, mlx-lm 0.32.2."""
import json
import shutil
import statistics
from pathlib import Path

import mlx.core as mx
from mlx.utils import tree_flatten, tree_unflatten
from mlx_lm.tuner.utils import linear_to_lora_layers
from mlx_lm.utils import load_model

from make_tiny import PROMPT, logits_in

TESTS = Path(__file__).parent
ATTENTION = [f"self_attn.{part}_proj" for part in "qkvo"]
# None is mlx-lm's default: every linear layer of a block.
KEYS: dict[str, list[str] | None] = {
    **dict.fromkeys(["q4", "qwen2", "qwen3_q4", "qwen3_5", "gemma3", "gemma4_q4", "gemma4_small", "granite_q4",
                     "granite4_nope_q4", "lfm2_q4", "ministral3_q4", "smollm3_q4", "muse_glimmer_q4"]),
    "untied_biased": ["self_attn.v_proj", "mlp.up_proj", "lm_head"],
    "qwen3_moe_q4": [*ATTENTION, "mlp.gate"],
    "qwen3_next_q4": [*ATTENTION, "linear_attn.in_proj_qkvz", "linear_attn.in_proj_ba", "mlp.shared_expert.up_proj"],
    "gpt_oss_mxfp4": ATTENTION,
}


def write(name: str, keys: list[str] | None) -> None:
    mx.random.seed(0)
    model, _ = load_model(TESTS / "tiny" / name)
    model.freeze()
    plain = logits_in(model, mx.float32)[-1]
    parameters: dict[str, object] = {"rank": 2, "scale": 20.0, "dropout": 0.0} | ({"keys": keys} if keys else {})
    linear_to_lora_layers(model, len(model.layers), parameters)
    # Half precision keeps the files small.
    weights = {path: (mx.random.normal(p.shape) * 0.04).astype(mx.float16) for path, p in tree_flatten(model.trainable_parameters())}
    model.update(tree_unflatten(list(weights.items())))

    folder = TESTS / "adapters" / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    mx.save_safetensors(str(folder / "adapters.safetensors"), weights)
    config = {"fine_tune_type": "lora", "num_layers": len(model.layers), "lora_parameters": parameters}
    (folder / "adapter_config.json").write_text(json.dumps(config))

    logits = logits_in(model, mx.float32)
    errors = (logits_in(model, mx.bfloat16) - logits).abs().max(axis=1).tolist()
    error = {"largest": float(f"{max(errors):.2g}"), "median": float(f"{statistics.median(errors):.2g}")}
    (folder / "golden.json").write_text(json.dumps({"prompt": PROMPT, "logits": logits[-1].tolist(), "bf16_error": error}))
    print(name, len(weights), "tensors move the logits by", (logits[-1] - plain).abs().max().item(), error)


if __name__ == "__main__":
    for tiny, chosen in KEYS.items():
        write(tiny, chosen)
