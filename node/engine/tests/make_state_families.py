"""Tiny Nemotron and Ling, with goldens as those of make_tiny.py: in f32 with their makers' tensors, in 4 bits as mlx-lm
converts them. The logits are those of the written folder, as mlx-lm loads it.
usage: python3 node/engine/tests/make_state_families.py node/engine/tests/tiny [NAME...]
mlx, mlx-cpu and mlx-lm 0.32.2."""

import copy
import json
import shutil
import statistics
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten, tree_map_with_path
from mlx_lm.models import bailing_hybrid, bailing_moe_v3, nemotron_h
from mlx_lm.utils import load_model, quantize_model

from make_tiny import PROMPT, logits_in

Config = dict[str, Any]
Weights = dict[str, mx.array]

BASE: Config = {
    "vocab_size": 96,
    "max_position_embeddings": 512,
    "tie_word_embeddings": False,
    "moe_intermediate_size": 32,
    "num_experts_per_tok": 2,
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
    "n_group": 2,
    "topk_group": 1,
}
NEMOTRON: Config = dict(
    BASE,
    model_type="nemotron_h",
    hidden_size=64,
    intermediate_size=32,
    num_attention_heads=4,
    num_key_value_heads=2,
    head_dim=32,
    attention_bias=False,
    mamba_num_heads=4,
    mamba_head_dim=16,
    n_groups=2,
    ssm_state_size=8,
    conv_kernel=4,
    mamba_proj_bias=False,
    use_conv_bias=True,
    use_bias=False,
    mlp_bias=False,
    mlp_hidden_act="relu2",
    mamba_hidden_act="silu",
    layer_norm_epsilon=1e-5,
    n_routed_experts=6,
    n_shared_experts=1,
    moe_shared_expert_intermediate_size=64,
    rope_theta=10000,
)
LING: Config = dict(
    BASE,
    model_type="bailing_hybrid",
    hidden_size=64,
    intermediate_size=32,
    num_attention_heads=2,
    num_key_value_heads=2,
    head_dim=16,
    kv_lora_rank=32,
    qk_nope_head_dim=32,
    qk_rope_head_dim=32,
    v_head_dim=16,
    num_experts=6,
    num_shared_experts=1,
    moe_shared_expert_intermediate_size=32,
    first_k_dense_replace=1,
    rms_norm_eps=1e-6,
    rope_theta=10000.0,
    rope_interleave=True,
    partial_rotary_factor=0.5,
    use_qk_norm=True,
    score_function="sigmoid",
    moe_router_enable_expert_bias=True,
    use_bias=False,
    use_qkv_bias=False,
)
LING3: Config = dict(
    LING,
    architectures=["BailingMoeV3ForCausalLM"],
    short_conv_kernel_size=4,
    kda_lower_bound=-5,
    kda_safe_gate=True,
    no_kda_lora=True,
    linear_silu=True,
    gated_attention_proj_granularity_type="head_wise",
)
VARIANTS: dict[str, tuple[ModuleType, Config]] = {
    # Every kind of block, experts on a latent width, biases, and time steps that reach both limits.
    "nemotron": (
        nemotron_h,
        dict(
            NEMOTRON,
            hidden_size=48,
            hybrid_override_pattern="M-*EM",
            num_hidden_layers=5,
            moe_latent_size=32,
            mamba_proj_bias=True,
            use_bias=True,
            time_step_limit=[0.02, 0.5],
        ),
    ),
    # As Nemotron 3.5 Lightning: a list of names, one group of experts, and experts last.
    "nemotron_q4": (
        nemotron_h,
        dict(
            NEMOTRON,
            layers_block_type=["mamba", "moe", "mamba", "attention", "moe"],
            n_group=1,
            num_hidden_layers=5,
            time_step_min=0.001,
            time_step_max=0.1,
        ),
    ),
    # The last layer is beyond the last whole group.
    "ling3": (bailing_moe_v3, dict(LING3, hidden_size=32, num_hidden_layers=3, layer_group_size=2, q_lora_rank=None)),
    "ling3_q4": (bailing_moe_v3, dict(LING3, num_hidden_layers=3, layer_group_size=3, q_lora_rank=32)),
    "ling2_q4": (bailing_hybrid, dict(LING, num_hidden_layers=3, layer_group_size=3, group_norm_size=2, q_lora_rank=32)),
}


def draw(path: str, p: mx.array) -> mx.array:
    """Heads that forget at once lie beside heads that remember the whole prompt."""
    if path.endswith("A_log"):
        return mx.linspace(-3.0, 2.0, p.size) if "mixer" in path else mx.linspace(-0.3, 0.7, p.size)
    if path.endswith("dt_bias"):
        return 2 * mx.random.normal(p.shape) - (2 if "mixer" in path else 4)
    return mx.random.normal(p.shape) * 0.15 + (p.ndim == 1 and not path.endswith("bias"))


def as_makers_save(weights: Weights) -> None:
    """One tensor for each expert, convolutions in PyTorch's order, and one product that expands a latent."""
    for path in list(weights):
        if path.endswith("conv1d.weight"):
            weights[path] = weights[path].moveaxis(1, 2)
        if ".switch_mlp." in path:
            name = path.replace(".fc1.", ".up_proj.").replace(".fc2.", ".down_proj.")
            for expert, weight in enumerate(weights.pop(path)):
                weights[name.replace("switch_mlp", f"experts.{expert}")] = weight
        if path.endswith("embed_q.weight"):
            keys, values = weights.pop(path), weights.pop(path.replace("embed_q", "unembed_out"))
            both = mx.concatenate([keys.swapaxes(1, 2), values], axis=1)
            weights[path.replace("embed_q", "kv_b_proj")] = both.flatten(0, 1)


def write(folder: Path, seed: int) -> None:
    family, config = VARIANTS[folder.name]
    mx.random.seed(seed)
    model = family.Model(family.ModelArgs.from_dict(copy.deepcopy(config)))
    model.update(tree_map_with_path(draw, model.parameters()))
    is_quantized = folder.name.endswith("_q4")
    if is_quantized:
        model, config = quantize_model(model, config, 32, 4)
    weights: Weights = dict(tree_flatten(model.parameters()))
    if not is_quantized:
        as_makers_save(weights)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    mx.save_safetensors(str(folder / "model.safetensors"), weights, metadata={"format": "mlx" if is_quantized else "pt"})
    (folder / "config.json").write_text(json.dumps(config, indent=1))
    model = load_model(folder)[0]
    logits = logits_in(model, mx.float32)
    errors = (logits_in(model, mx.bfloat16) - logits).abs().max(axis=1).tolist()
    error = {"largest": float(f"{max(errors):.2g}"), "median": float(f"{statistics.median(errors):.2g}")}
    (folder / "golden.json").write_text(json.dumps({"prompt": PROMPT, "logits": logits[-1].tolist(), "bf16_error": error}))
    print(folder.name, logits[-1].abs().max().item(), error)


if __name__ == "__main__":
    for number, variant in enumerate(VARIANTS):
        if variant in (sys.argv[2:] or VARIANTS):
            write(Path(sys.argv[1]) / variant, number)
