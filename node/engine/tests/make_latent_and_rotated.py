"""Tiny GLM-4.7-Flash and Bonsai 2. Their logits are those of mlx-lm after it has loaded the folder.
usage: PYTHONPATH=target/py/oracle python3 -B node/engine/tests/make_latent_and_rotated.py node/engine/tests/tiny"""

import json
import statistics
import sys
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_flatten, tree_map_with_path
from mlx_lm.models import glm4_moe_lite, prism_hadamard_qwen35
from mlx_lm.utils import load_model

from make_tiny import PROMPT, draw, logits_in

Config = dict[str, Any]
Weights = dict[str, mx.array]

Q4 = {"bits": 4, "group_size": 32, "mode": "affine"}
# The keys of zai-org/GLM-4.7-Flash.
GLM: Config = {
    "architectures": ["Glm4MoeLiteForCausalLM"], "model_type": "glm4_moe_lite", "attention_bias": False,
    "attention_dropout": 0.0, "hidden_act": "silu", "hidden_size": 64, "intermediate_size": 96,
    "max_position_embeddings": 512, "moe_intermediate_size": 32, "topk_method": "noaux_tc", "norm_topk_prob": True,
    "num_attention_heads": 3, "n_group": 1, "topk_group": 1, "n_routed_experts": 4, "n_shared_experts": 1,
    "routed_scaling_factor": 1.8, "num_experts_per_tok": 2, "first_k_dense_replace": 1, "num_hidden_layers": 2,
    "num_key_value_heads": 3, "num_nextn_predict_layers": 1, "partial_rotary_factor": 1.0, "rms_norm_eps": 1e-5,
    "rope_scaling": None, "rope_theta": 10000, "tie_word_embeddings": False, "q_lora_rank": 32, "kv_lora_rank": 64,
    "qk_nope_head_dim": 32, "qk_rope_head_dim": 32, "v_head_dim": 64, "vocab_size": 96,
}
YARN = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128, "mscale": 2.0, "mscale_all_dim": 0.7}
# Every option that the published model does not use.
OTHER_GLM: Config = GLM | {
    "q_lora_rank": None, "kv_lora_rank": 40, "qk_nope_head_dim": 16, "qk_rope_head_dim": 8, "v_head_dim": 12,
    "attention_bias": True, "rope_scaling": YARN,
}
QWEN: Config = {
    "model_type": "qwen3_5_text", "num_hidden_layers": 2, "full_attention_interval": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 32, "linear_num_value_heads": 4, "linear_num_key_heads": 2,
    "linear_key_head_dim": 32, "linear_value_head_dim": 32, "linear_conv_kernel_dim": 4, "rms_norm_eps": 1e-6,
    "vocab_size": 96, "max_position_embeddings": 512, "tie_word_embeddings": False,
    "rope_parameters": {"type": "default", "mrope_section": [2, 1, 1], "rope_theta": 1e4, "partial_rotary_factor": 0.25},
}
# The keys of prism-ml/Ternary-Bonsai-2-27B-mlx-2bit.
BONSAI: Config = {
    "schema_version": 2, "model_type": "prism_hadamard_qwen35", "base_model_type": "qwen3_5",
    "requires_runtime": "runtime/artifact.py", "hadamard_config": "hadamard.json", "tensor_namespace": "mlx-vlm-qwen3_5",
    "gdn_activation_layout": "grouped", "components": {"text": True, "vision": False, "mtp": False},
    "quantization": {"bits": 2, "group_size": 128, "mode": "affine"},
}
PACKED_LAYERS = [
    "0.linear_attn.in_proj_qkv", "0.linear_attn.in_proj_z", "0.linear_attn.out_proj",
    *(f"1.self_attn.{part}_proj" for part in "qkvo"),
    *(f"{layer}.mlp.{part}_proj" for layer in (0, 1) for part in ("gate", "up", "down")),
]


def glm_weights(config: Config) -> Weights:
    model = glm4_moe_lite.Model(glm4_moe_lite.ModelArgs.from_dict(config))
    model.update(tree_map_with_path(draw, model.parameters()))
    if "quantization" in config:
        nn.quantize(model, **Q4)
    return dict(tree_flatten(model.parameters()))


def with_kv_b_proj(weights: Weights, config: Config, layer: int) -> None:
    """One matrix for keys and values, as the makers save it, and as early conversions quantised it."""
    path = f"model.layers.{layer}.self_attn."
    for name in [name for name in weights if name.startswith((path + "embed_q", path + "unembed_out"))]:
        del weights[name]
    rows = config["num_attention_heads"] * (config["qk_nope_head_dim"] + config["v_head_dim"])
    both = draw("", mx.zeros((rows, config["kv_lora_rank"])))
    parts = mx.quantize(both, **Q4) if "quantization" in config else [both]
    weights.update({f"{path}kv_b_proj.{name}": part for name, part in zip(("weight", "scales", "biases"), parts)})


def glm_of_makers() -> tuple[Config, Weights]:
    weights = glm_weights(OTHER_GLM)
    for layer in (0, 1):
        with_kv_b_proj(weights, OTHER_GLM, layer)
    for path in [path for path in weights if ".switch_mlp." in path]:
        for expert, weight in enumerate(weights.pop(path)):
            weights[path.replace("switch_mlp", f"experts.{expert}")] = weight
    # Of the layer for multi-token prediction.
    for name in ("enorm", "hnorm", "shared_head.norm"):
        weights[f"model.layers.2.{name}.weight"] = mx.ones((64,))
    return OTHER_GLM, weights


def glm_in_4_bits() -> tuple[Config, Weights]:
    """Its first layer has the layout of early conversions, and its second that of today's."""
    config = GLM | {"quantization": Q4}
    weights = glm_weights(config)
    with_kv_b_proj(weights, config, 0)
    return config, weights


def ternary(path: str, rows: int, width: int) -> Weights:
    """Weights of -1, 0 and 1 times a scale."""
    codes = mx.random.randint(0, 3, (rows, width // 16, 16)).astype(mx.uint32)
    scales = (mx.random.uniform(1.0, 2.0, (rows, width // 128)) * width**-0.5).astype(mx.float16)
    words = (codes << (2 * mx.arange(16, dtype=mx.uint32))).sum(axis=-1)
    return {f"{path}.weight": words, f"{path}.scales": scales, f"{path}.biases": -scales}


def bonsai(config: Config, paths: list[str], blocks: dict[str, int], own_signs: str) -> tuple[Config, Weights]:
    """Layers of one width share their signs, as published, except `own_signs`. `blocks` go by the ends of paths."""
    def block_of(path: str) -> int:
        return next(block for end, block in blocks.items() if path.endswith(end))

    def draw_signs(width: int) -> mx.array:
        return mx.where(mx.random.bernoulli(shape=(width,)), 1.0, -1.0)

    modules = [{"path": path, "block": block_of(path), "embedding": "embed" in path, "dtype": "float16"} for path in paths]
    config = config | {"modules": modules}
    model = prism_hadamard_qwen35.Model(prism_hadamard_qwen35.ModelArgs.from_dict(json.loads(json.dumps(config))))
    weights = {}
    for name, tensor in tree_flatten(model.parameters()):
        # The products of wider inputs would saturate the gates.
        weights[name] = draw(name, tensor) * (8 / tensor.shape[1] ** 0.5 if tensor.ndim == 2 else 1)
    signs: dict[int, mx.array] = {}
    for path in (f"language_model.{path}" for path in paths):
        rows, words = weights[f"{path}.weight"].shape
        weights |= ternary(path, rows, 16 * words)
        if block_of(path):
            drawn = draw_signs(16 * words)
            weights[f"{path}.signs"] = drawn if path.endswith(own_signs) else signs.setdefault(words, drawn)
    return config, weights


def bonsai_as_published() -> tuple[Config, Weights]:
    """Only the hidden size is wide enough for a rotation."""
    config = BONSAI | {"text_config": QWEN | {"hidden_size": 512, "intermediate_size": 128}}
    paths = ["lm_head", "model.embed_tokens", *(f"model.layers.{layer}" for layer in PACKED_LAYERS)]
    return bonsai(config, paths, {"down_proj": 0, "o_proj": 0, "out_proj": 0, "": 512}, "v_proj")


def bonsai_for_text() -> tuple[Config, Weights]:
    """Schema 1, with a tied embedding that is not rotated, and several blocks in one input."""
    sizes = {"hidden_size": 128, "intermediate_size": 1024, "tie_word_embeddings": True}
    config = BONSAI | {"schema_version": 1, "tensor_namespace": "mlx-lm-text", "text_config": QWEN | sizes}
    paths = ["model.embed_tokens", *(f"model.layers.{layer}" for layer in PACKED_LAYERS)]
    config, weights = bonsai(config, paths, {"0.mlp.down_proj": 512, "1.mlp.down_proj": 1024, "": 0}, "1.mlp.down_proj")
    return config, {name.removeprefix("language_model."): tensor for name, tensor in weights.items()}


def logits_in_bf16(model: nn.Module) -> mx.array:
    """Bonsai's embedding gives f16, which would make all that follows f32."""
    logits = logits_in(model, mx.bfloat16)
    if not isinstance(model, prism_hadamard_qwen35.Model):
        return logits
    tokens = mx.array([PROMPT])
    return model(tokens, input_embeddings=model.model.embed_tokens(tokens).astype(mx.bfloat16))[0].astype(mx.float32)


def write(folder: Path, config: Config, weights: Weights) -> None:
    folder.mkdir(exist_ok=True)
    mx.save_safetensors(str(folder / "model.safetensors"), weights, metadata={"format": "mlx"})
    (folder / "config.json").write_text(json.dumps(config, indent=1))
    model, _ = load_model(folder)
    logits = model(mx.array([PROMPT]))[0]
    assert logits.dtype == mx.float32
    mx.eval(logits)
    errors = (logits_in_bf16(model) - logits).abs().max(axis=1).tolist()
    error = {"largest": float(f"{max(errors):.2g}"), "median": float(f"{statistics.median(errors):.2g}")}
    (folder / "golden.json").write_text(json.dumps({"prompt": PROMPT, "logits": logits[-1].tolist(), "bf16_error": error}))
    print(folder.name, logits[-1].abs().max().item(), error)


MODELS = {
    "glm4_moe_lite": glm_of_makers,
    "glm4_moe_lite_q4": glm_in_4_bits,
    "bonsai2_q2": bonsai_as_published,
    "bonsai2_text_q2": bonsai_for_text,
}

if __name__ == "__main__":
    for seed, (name, make) in enumerate(MODELS.items()):
        mx.random.seed(seed)
        write(Path(sys.argv[1]) / name, *make())
