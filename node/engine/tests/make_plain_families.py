"""Tiny Muse-Glimmer, Laguna, Flint and LFM2 with experts, with goldens as those of make_tiny.py.
transformers writes each in f32, with the makers' tensor names, and mlx-lm or mlx-vlm must agree with its logits.
mlx-lm writes each in 4 bits; mlx-vlm does for Flint.
usage: python3 node/engine/tests/make_plain_families.py node/engine/tests/tiny [NAME...]
mlx, mlx-cpu and mlx-lm 0.32.2, mlx-vlm 0.8.6, transformers 5.27.1 with torch."""

import copy
import importlib
import json
import shutil
import statistics
import sys
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx_lm.utils
import mlx_vlm.utils
import torch
import transformers
from mlx import nn
from mlx.utils import tree_flatten, tree_map_with_path

from make_tiny import PROMPT, logits_in

Config = dict[str, Any]

SLIDING, FULL = "sliding_attention", "full_attention"
# Windows that the prompt crosses, and chunks do too.
BASE: Config = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 96,
    "max_position_embeddings": 512,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
ATTENTION: Config = dict(BASE, head_dim=16, sliding_window=16, rms_norm_eps=1e-5, tie_word_embeddings=False)
# Wide enough for routers in groups of 64, and for KV in 8 bits.
WIDE: Config = {"hidden_size": 64, "head_dim": 32}
EXPERTS: Config = {"num_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
ROPE: Config = {"rope_type": "default", "rope_theta": 10000.0}
YARN: Config = {
    "rope_type": "yarn",
    "rope_theta": 500000.0,
    "factor": 8.0,
    "original_max_position_embeddings": 64,
    "beta_fast": 64.0,
    "beta_slow": 1.0,
}

# An epsilon large enough to show in the logits.
MUSE: Config = dict(
    ATTENTION,
    model_type="muse_glimmer_text",
    layer_types=[SLIDING, FULL, SLIDING],
    layer_rope_theta=[10000.0, 0, 10000.0],
    rope_parameters=ROPE,
    post_norm_eps=0.01,
    qk_scale_factor=1.7,
    output_multiplier=0.8,
    final_logit_softcapping=4.0,
)
TOWER: Config = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "patch_size": 2,
    "pos_emb_height": 2,
    "pos_emb_width": 2,
}
LAGUNA: Config = dict(
    ATTENTION,
    **EXPERTS,
    model_type="laguna",
    layer_types=[FULL, SLIDING, FULL],
    num_attention_heads_per_layer=[4, 6, 4],
    mlp_layer_types=["dense", "sparse", "sparse"],
    shared_expert_intermediate_size=32,
    moe_routed_scaling_factor=2.5,
    rope_parameters={FULL: dict(YARN, partial_rotary_factor=0.5), SLIDING: dict(ROPE, partial_rotary_factor=1.0)},
)
FLINT: Config = dict(
    ATTENTION,
    **EXPERTS,
    model_type="flint",
    layer_types=[FULL, SLIDING, FULL],
    no_rope_layer_indices=[0, 2],
    mlp_only_layers=[0],
    shared_expert_intermediate_size=64,
    sliding_window=17,
    rope_parameters=ROPE,
)
LFM2: Config = dict(
    BASE,
    **EXPERTS,
    model_type="lfm2_moe",
    layer_types=["conv", FULL, "conv"],
    num_dense_layers=1,
    use_expert_bias=True,
    norm_topk_prob=True,
    routed_scaling_factor=1.5,
    norm_eps=1e-5,
    conv_bias=False,
    conv_L_cache=3,
    rope_parameters=ROPE,
)

IN_F32: dict[str, Config] = {
    "muse_glimmer": {
        "model_type": "muse_glimmer",
        "text_config": MUSE,
        "vision_config": TOWER,
        "out_hidden_size": 64,
        "projector_hidden_size": 16,
    },
    "laguna": dict(LAGUNA, gating="per-element", moe_router_logit_softcapping=1.0),
    "flint": FLINT,
    "lfm2_moe": LFM2,
}
IN_4_BITS: dict[str, Config] = {
    "muse_glimmer_q4": dict(MUSE, **WIDE, model_type="muse_glimmer"),
    "laguna_q4": dict(LAGUNA, **WIDE, gating="per-head", moe_router_score_func="sqrtsoftplus"),
    # Its first layer has a rope with YaRN, although it sees all tokens.
    "flint_q4": dict(FLINT, **WIDE, no_rope_layer_indices=[2], rope_parameters=YARN, router_expert_bias=True),
    "lfm2_moe_q4": dict(LFM2, hidden_size=64, num_attention_heads=2, num_key_value_heads=1, norm_topk_prob=False),
}


class Logits(nn.Module):
    """A model of mlx-vlm, called as those of mlx-lm are."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model.language_model

    def __call__(self, tokens: mx.array) -> mx.array:
        return self.model(tokens).logits


def load(folder: Path) -> nn.Module:
    """By mlx-lm, unless it lacks the family or the gate, or refuses the tower."""
    if folder.name in ("flint", "flint_q4", "laguna", "muse_glimmer"):
        return Logits(mlx_vlm.utils.load_model(folder))
    return mlx_lm.utils.load_model(folder)[0]


def centre(config: Config, path: str) -> float:
    """The value around which a parameter is drawn."""
    is_zero_centred = config["model_type"] == "muse_glimmer" and path.endswith("layernorm.weight")
    return float(path.endswith("norm.weight") and not is_zero_centred)


def write_golden(folder: Path, model: nn.Module, expected: mx.array) -> None:
    exact = logits_in(model, mx.float32)
    difference = (exact - expected).abs().max().item()
    assert difference < 1e-4, f"{folder.name}: the loaded model differs by {difference}"
    errors = (logits_in(model, mx.bfloat16) - exact).abs().max(axis=1).tolist()
    error = {"largest": float(f"{max(errors):.2g}"), "median": float(f"{statistics.median(errors):.2g}")}
    (folder / "golden.json").write_text(json.dumps({"prompt": PROMPT, "logits": expected[-1].tolist(), "bf16_error": error}))
    print(folder.name, expected[-1].abs().max().item(), error)


def write_in_f32(folder: Path, config: Config) -> None:
    kind = transformers.AutoModelForImageTextToText if "vision_config" in config else transformers.AutoModelForCausalLM
    model = kind.from_config(transformers.AutoConfig.for_model(**copy.deepcopy(config)), attn_implementation="eager").eval()
    for path, tensor in model.state_dict().items():
        tensor.copy_(torch.randn(tensor.shape) * 0.2 + centre(config, path))
    model.save_pretrained(folder)
    (folder / "generation_config.json").unlink()
    with torch.no_grad():
        expected = mx.array(model(torch.tensor([PROMPT])).logits[0].numpy())
    write_golden(folder, load(folder), expected)


def as_flints_makers_export(weights: dict[str, mx.array], config: Config) -> dict[str, mx.array]:
    """Packed words as bytes, and the embedding's bits outside `quantization`."""
    config["mlx_export"] = {
        "bits": 4,
        "routed_expert_bits": 4,
        "embedding_bits": config["quantization"].pop("model.embed_tokens")["bits"],
    }
    return {path: tensor.view(mx.uint8) if tensor.dtype == mx.uint32 else tensor for path, tensor in weights.items()}


def write_in_4_bits(folder: Path, config: Config) -> None:
    is_flint = config["model_type"] == "flint"
    if is_flint:
        family = importlib.import_module("mlx_vlm.models.flint")
        whole = family.Model(family.ModelConfig.from_dict(config))
        model, logits = whole.language_model, Logits(whole)
    else:
        family = importlib.import_module("mlx_lm.models." + config["model_type"])
        model = logits = family.Model(family.ModelArgs.from_dict(config))
    model.update(tree_map_with_path(lambda path, p: mx.random.normal(p.shape) * 0.15 + centre(config, path), model.parameters()))

    def of_flint(path: str, _: nn.Module) -> bool | Config:
        return {"bits": 8, "group_size": 32} if path == "model.embed_tokens" else not path.endswith("mlp.gate")

    _, config = mlx_lm.utils.quantize_model(model, config, 32, 4, quant_predicate=of_flint if is_flint else None)
    del config["quantization_config"]
    weights = dict(tree_flatten(model.parameters()))
    if is_flint:
        weights = as_flints_makers_export(weights, config)
    if config["model_type"] == "muse_glimmer":
        weights = {f"language_model.{path}": tensor for path, tensor in weights.items()}
    folder.mkdir()
    mx.save_safetensors(str(folder / "model.safetensors"), weights, metadata={} if is_flint else {"format": "mlx"})
    (folder / "config.json").write_text(json.dumps(config, indent=1))
    write_golden(folder, load(folder), logits_in(logits, mx.float32))


def main() -> None:
    for seed, (name, config) in enumerate((IN_F32 | IN_4_BITS).items()):
        if sys.argv[2:] and name not in sys.argv[2:]:
            continue
        mx.random.seed(seed)
        torch.manual_seed(seed)
        folder = Path(sys.argv[1]) / name
        shutil.rmtree(folder, ignore_errors=True)
        (write_in_f32 if name in IN_F32 else write_in_4_bits)(folder, config)


if __name__ == "__main__":
    main()
