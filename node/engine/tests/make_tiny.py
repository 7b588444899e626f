"""Tiny random models of every variant, with mlx-lm's logits after a prompt, and its own error in bf16.
usage: PYTHONPATH=target/py/oracle python3 node/engine/tests/make_tiny.py node/engine/tests/tiny [NAME...]
mlx and mlx-cpu 0.32.5, mlx-lm 0.32.2."""
import json, os, shutil, statistics, sys
from collections.abc import Callable
import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten, tree_map, tree_map_with_path
from mlx_lm.models import gemma3_text, gemma4_text, glm4_moe, gpt_oss, granite, granitemoehybrid, lfm2, llama, minimax, ministral3
from mlx_lm.models import qwen2, qwen3, qwen3_5, qwen3_5_moe, qwen3_moe, qwen3_next, smollm3

BASE = dict(model_type="llama", hidden_size=64, num_hidden_layers=2, intermediate_size=96, num_attention_heads=4,
            num_key_value_heads=2, rms_norm_eps=1e-5, vocab_size=96, rope_theta=10000.0, max_position_embeddings=512,
            tie_word_embeddings=True)
LLAMA3 = dict(rope_type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=64)
VARIANTS = {
    "plain": ({}, None, mx.float32),
    "interleaved": (dict(rope_traditional=True), None, mx.float32),
    "linear": (dict(rope_scaling=dict(type="linear", factor=4.0)), None, mx.float32),
    "llama3": (dict(rope_scaling=LLAMA3, rope_theta=500000.0), None, mx.float32),
    "untied_biased": (dict(tie_word_embeddings=False, attention_bias=True, mlp_bias=True), None, mx.float32),
    "interleaved_biased": (dict(rope_traditional=True, attention_bias=True), None, mx.float32),
    "multi_head": (dict(num_key_value_heads=4, head_dim=8), None, mx.float32),
    "multi_query": (dict(num_key_value_heads=1), None, mx.float32),
    "bf16": ({}, None, mx.bfloat16),
    "f16": ({}, None, mx.float16),
    **{f"q{bits}": ({}, dict(bits=bits, group_size=32), mx.float32) for bits in (2, 3, 4, 5, 6, 8)},
    "q4_group64": (dict(intermediate_size=128), dict(bits=4, group_size=64), mx.float32),
    "q4_mixed": (dict(rope_traditional=True), dict(bits=4, group_size=32, embed=8), mx.float32),
}
QWEN = {
    "qwen2": dict(model_type="qwen2", rope_theta=1000000.0, sliding_window=64, use_sliding_window=False),
    "qwen3": dict(model_type="qwen3", rope_theta=1000000.0, head_dim=32, attention_bias=False),
}
QWEN["qwen3_moe"] = dict(QWEN["qwen3"], model_type="qwen3_moe", num_experts=8, num_experts_per_tok=3, moe_intermediate_size=32,
                         norm_topk_prob=True, decoder_sparse_step=1, mlp_only_layers=[1], num_hidden_layers=3)
# As transformers saves them: one tensor an expert.
QWEN["qwen3_moe_apart"] = dict(QWEN["qwen3_moe"], norm_topk_prob=False, mlp_only_layers=[])
VARIANTS |= {name: (changes, None, mx.float32) for name, changes in QWEN.items()}
VARIANTS["qwen3_moe_q4"] = (QWEN["qwen3_moe"], dict(bits=4, group_size=32), mx.float32)
VARIANTS["qwen3_q4"] = (QWEN["qwen3"], dict(bits=4, group_size=32), mx.float32)
YARN = dict(rope_type="yarn", factor=32.0, beta_fast=32.0, beta_slow=1.0, original_max_position_embeddings=64)
VARIANTS["qwen3_yarn"] = (dict(QWEN["qwen3"], rope_scaling=dict(YARN, factor=4.0)), None, mx.float32)
# Windows that a prompt crosses, and chunks do too.
OTHERS = {
    "gemma3": dict(model_type="gemma3_text", num_hidden_layers=4, head_dim=32, sliding_window=16, sliding_window_pattern=3,
                   query_pre_attn_scalar=24, rope_scaling=dict(rope_type="linear", factor=8.0)),
    "gpt_oss": dict(model_type="gpt_oss", num_hidden_layers=3, head_dim=32, sliding_window=16, num_local_experts=8,
                    num_experts_per_tok=2, tie_word_embeddings=False, rope_scaling=YARN,
                    layer_types=["sliding_attention", "full_attention", "sliding_attention"]),
}
VARIANTS["gemma3"] = (OTHERS["gemma3"], None, mx.float32)
VARIANTS["qwen3_mxfp8"] = (QWEN["qwen3"], dict(bits=8, group_size=32, mode="mxfp8"), mx.float32)
VARIANTS["qwen3_nvfp4"] = (QWEN["qwen3"], dict(bits=4, group_size=16, mode="nvfp4"), mx.float32)
VARIANTS["gpt_oss_mxfp4"] = (OTHERS["gpt_oss"], dict(bits=4, group_size=32, mode="mxfp4"), mx.float32)
# As OpenAI saves it, and a model that sees as well.
VARIANTS["gpt_oss_blocks"] = (OTHERS["gpt_oss"], dict(bits=4, group_size=32, mode="mxfp4", only="experts"), mx.float32)
VARIANTS["gemma3_sees"] = (OTHERS["gemma3"], dict(bits=4, group_size=32), mx.float32)
# Layers that remember, with keys for several values; a quarter of each head turns.
STATE = dict(BASE, num_hidden_layers=4, head_dim=32, full_attention_interval=4, linear_num_value_heads=4, linear_num_key_heads=2,
             linear_key_head_dim=32, linear_value_head_dim=16, linear_conv_kernel_dim=4, tie_word_embeddings=False)
TURNS = dict(rope_parameters=dict(type="default", mrope_section=[2, 1, 1], rope_theta=10000.0, partial_rotary_factor=0.25))
EXPERTS = dict(num_experts=8, num_experts_per_tok=2, decoder_sparse_step=1, moe_intermediate_size=32, norm_topk_prob=True,
               shared_expert_intermediate_size=32, mlp_only_layers=[])
VARIANTS["qwen3_5"] = (dict(STATE, **TURNS, model_type="qwen3_5"), None, mx.float32)
VARIANTS["qwen3_5_moe_q4"] = (dict(STATE, **TURNS, **EXPERTS, model_type="qwen3_5_moe"), dict(bits=4, group_size=32), mx.float32)
VARIANTS["qwen3_next_q4"] = (dict(STATE, **EXPERTS, model_type="qwen3_next", partial_rotary_factor=0.25), dict(bits=4, group_size=32), mx.float32)
# As transformers saves it: norms less one, convolutions with other axes, both first products of experts as one.
VARIANTS["qwen3_5_moe_hf"] = (dict(STATE, **TURNS, **EXPERTS, model_type="qwen3_5_moe"), None, mx.bfloat16)
# Heads of other widths in layers that see everything, with keys that are values; experts beside an MLP; and layers that share
# keys and get the tokens' own numbers.
GEMMA4 = dict(model_type="gemma4_text", num_hidden_layers=4, head_dim=16, global_head_dim=32, sliding_window=16,
              sliding_window_pattern=2, vocab_size_per_layer_input=96, num_kv_shared_layers=0, hidden_size_per_layer_input=0,
              rms_norm_eps=1e-6, attention_k_eq_v=True, num_global_key_value_heads=1)
VARIANTS["gemma4_q4"] = (GEMMA4, dict(bits=4, group_size=32), mx.float32)
VARIANTS["gemma4_moe_q4"] = (dict(GEMMA4, enable_moe_block=True, num_experts=8, top_k_experts=2, moe_intermediate_size=32),
                             dict(bits=4, group_size=32), mx.float32)
VARIANTS["gemma4_small"] = (dict(GEMMA4, num_hidden_layers=6, num_kv_shared_layers=2, hidden_size_per_layer_input=32,
                                 attention_k_eq_v=False), dict(bits=4, group_size=32), mx.float32)
Q4 = dict(bits=4, group_size=32)
GLM4 = dict(model_type="glm4_moe", num_hidden_layers=3, head_dim=32, tie_word_embeddings=False, n_routed_experts=8, n_shared_experts=1,
            num_experts_per_tok=2, moe_intermediate_size=32, norm_topk_prob=True, n_group=4, topk_group=2, routed_scaling_factor=1.5,
            first_k_dense_replace=1, rope_scaling=None, use_qk_norm=True, attention_bias=True, partial_rotary_factor=0.5)
VARIANTS["glm4_moe_q4"] = (GLM4, Q4, mx.float32)
VARIANTS["minimax_q4"] = (dict(model_type="minimax", head_dim=32, tie_word_embeddings=False, num_experts_per_tok=2,
                               num_local_experts=8, shared_intermediate_size=0, rotary_dim=16), Q4, mx.float32)
LONG = dict(YARN, type="yarn", rope_theta=10000.0, factor=8.0, llama_4_scaling_beta=0.1, mscale=1.0, mscale_all_dim=1.0)
VARIANTS["ministral3_q4"] = (dict(model_type="ministral3", head_dim=32, tie_word_embeddings=False, rope_parameters=LONG), Q4, mx.float32)
VARIANTS["lfm2_q4"] = (dict(model_type="lfm2", num_hidden_layers=4, norm_eps=1e-5, conv_bias=False, conv_L_cache=3, block_dim=64,
                            block_ff_dim=96, block_multiple_of=32, block_ffn_dim_multiplier=1.0, block_auto_adjust_ff_dim=True,
                            layer_types=["conv", "full_attention", "conv", "full_attention"]), Q4, mx.float32)
# Head widths of real models: the fused attention kernels of GPUs begin at 64. The first has Qwen3's 8 query heads a key head.
VARIANTS["wide64_qwen3"] = (dict(QWEN["qwen3"], head_dim=64, num_attention_heads=8, num_key_value_heads=1), Q4, mx.float32)
VARIANTS["wide64_gpt_oss"] = (dict(OTHERS["gpt_oss"], head_dim=64, num_hidden_layers=2, num_local_experts=2,
                                   layer_types=["sliding_attention", "full_attention"]), Q4, mx.float32)
VARIANTS["wide128_llama"] = (dict(head_dim=128), Q4, mx.float32)
VARIANTS["wide256_gemma3"] = (dict(OTHERS["gemma3"], head_dim=256, query_pre_attn_scalar=256, num_attention_heads=2,
                                   num_key_value_heads=1, num_hidden_layers=2, sliding_window_pattern=2), Q4, mx.float32)
VARIANTS["wide256_qwen3_5"] = (dict(STATE, model_type="qwen3_5", head_dim=256, num_attention_heads=2, num_key_value_heads=1,
                                    num_hidden_layers=2, full_attention_interval=2, linear_num_value_heads=2, linear_num_key_heads=1,
                                    linear_key_head_dim=128, linear_value_head_dim=128,
                                    rope_parameters=dict(TURNS["rope_parameters"], mrope_section=[11, 11, 10])), Q4, mx.float32)
# Four factors, none of which is 1 or the usual scale of scores.
GRANITE = dict(model_type="granite", embedding_multiplier=3.0, residual_multiplier=0.4, attention_multiplier=0.1, logits_scaling=2.5,
               attention_bias=False, mlp_bias=False)
VARIANTS["granite"] = (dict(GRANITE, attention_bias=True, mlp_bias=True, tie_word_embeddings=False), None, mx.float32)
VARIANTS["granite_q4"] = (GRANITE, Q4, mx.float32)
# Granite 4.0's files have the keys of Mamba layers and experts even without either. The first is saved as IBM saves it.
GRANITE4 = dict(GRANITE, model_type="granitemoehybrid", layer_types=["attention"] * 2, shared_intermediate_size=96, num_local_experts=0,
                num_experts_per_tok=0, mamba_chunk_size=256, mamba_conv_bias=True, mamba_d_conv=4, mamba_d_head=16, mamba_d_state=256,
                mamba_expand=2, mamba_n_groups=1, mamba_n_heads=8, mamba_proj_bias=False, normalization_function="rmsnorm")
VARIANTS["granite4_joined"] = (dict(GRANITE4, position_embedding_type="rope"), None, mx.bfloat16)
VARIANTS["granite4_nope_q4"] = (dict(GRANITE4, position_embedding_type="nope"), Q4, mx.float32)
VARIANTS["smollm3_q4"] = (dict(model_type="smollm3", num_hidden_layers=3, no_rope_layers=[1, 0, 1]), Q4, mx.float32)
PROMPT = [(7 * i * i + 3 * i) % 96 for i in range(150)]

def summing_in_f32(product: Callable[..., mx.array]) -> Callable[..., mx.array]:
    """A product that sums in f32 and rounds once, as on a GPU. The CPU's sums in bf16, or refuses it."""
    def widen(a: object) -> object:
        return a.astype(mx.float32) if isinstance(a, mx.array) and a.dtype == mx.bfloat16 else a
    def wrapped(x: mx.array, *arrays: object, **options: object) -> mx.array:
        return product(widen(x), *map(widen, arrays), **{name: widen(a) for name, a in options.items()}).astype(x.dtype)
    return wrapped

mx.quantized_matmul, mx.gather_qmm, mx.gather_mm = map(summing_in_f32, (mx.quantized_matmul, mx.gather_qmm, mx.gather_mm))

FAMILIES = {"qwen2": qwen2, "qwen3": qwen3, "qwen3_moe": qwen3_moe, "gemma3_text": gemma3_text, "gpt_oss": gpt_oss, "gemma4_text": gemma4_text,
            "glm4_moe": glm4_moe, "minimax": minimax, "ministral3": ministral3, "lfm2": lfm2, "granite": granite,
            "granitemoehybrid": granitemoehybrid, "qwen3_5": qwen3_5, "qwen3_5_moe": qwen3_5_moe, "qwen3_next": qwen3_next,
            "smollm3": smollm3}

def as_openai_saves(weights):
    """Rows of both first products in turns, and packed numbers byte by byte."""
    for path in [path.removesuffix("gate_proj.weight") for path in weights if path.endswith("experts.gate_proj.weight")]:
        for part, its in dict(_blocks=".weight", _scales=".scales", _bias=".bias").items():
            gate, up, down = (weights.pop(path + name + its) for name in ("gate_proj", "up_proj", "down_proj"))
            both = mx.stack([gate, up], axis=2).reshape(gate.shape[0], -1, *gate.shape[2:])
            for name, tensor in dict(gate_up_proj=both, down_proj=down).items():
                if part == "_blocks":
                    tensor = tensor.view(mx.uint8)
                    tensor = tensor.reshape(*tensor.shape[:2], -1, 16)
                weights[path + name + part] = tensor

def as_transformers_saves(weights):
    for path in list(weights):
        if path.endswith("conv1d.weight"):
            weights[path] = weights[path].moveaxis(1, 2)
        if path.endswith(("layernorm.weight", "model.norm.weight", "q_norm.weight", "k_norm.weight")):
            weights[path] = weights[path] - 1
        if path.endswith("switch_mlp.gate_proj.weight"):
            up, down = (weights.pop(path.replace("gate_proj", name)) for name in ("up_proj", "down_proj"))
            experts = path.removesuffix("switch_mlp.gate_proj.weight") + "experts."
            weights[experts + "gate_up_proj"] = mx.concatenate([weights.pop(path), up], axis=1)
            weights[experts + "down_proj"] = down

def as_ibm_saves(weights: dict[str, mx.array]) -> None:
    for layer in [path.removesuffix("mlp.gate_proj.weight") for path in weights if path.endswith("mlp.gate_proj.weight")]:
        gate, up, down = (weights.pop(f"{layer}mlp.{name}_proj.weight") for name in ("gate", "up", "down"))
        weights[layer + "shared_mlp.input_linear.weight"] = mx.concatenate([gate, up])
        weights[layer + "shared_mlp.output_linear.weight"] = down

def draw(path, p):
    # What forgets too fast or too slowly would hide a wrong state.
    if path.endswith(("A_log", "dt_bias")):
        return p
    return mx.random.normal(p.shape) * 0.15 + (p.ndim == 1)

def logits_in(model: nn.Module, dtype: mx.Dtype) -> mx.array:
    """Logits after each token of the prompt, with the model converted as mlx-lm converts it."""
    is_converted = getattr(model, "cast_predicate", lambda path: True)
    def convert(path: str, p: mx.array) -> mx.array:
        return p.astype(dtype) if mx.issubdtype(p.dtype, mx.floating) and (dtype == mx.float32 or is_converted(path)) else p
    model.update(tree_map_with_path(convert, model.parameters()))
    return model(mx.array([PROMPT]))[0].astype(mx.float32)

def write(target: str, name: str, seed: int) -> None:
    changes, quantization, dtype = VARIANTS[name]
    mx.random.seed(seed)
    config = {**BASE, **changes}
    family = FAMILIES.get(config["model_type"], llama)
    model = family.Model(family.ModelArgs.from_dict(config))
    # Larger than usual weights, so that a wrong detail shows in the logits.
    model.update(tree_map_with_path(draw, model.parameters()))
    # Numbers as the file will hold them, computed with in f32.
    model.update(tree_map(lambda p: p.astype(dtype), model.parameters()))
    if quantization:
        quantization = dict(quantization)
        embed, only = quantization.pop("embed", None), quantization.pop("only", "")
        def choose(path, module):
            if not hasattr(module, "to_quantized") or only not in path:
                return False
            return dict(bits=embed, group_size=32) if embed and "embed" in path else True
        nn.quantize(model, **quantization, class_predicate=choose)
        config["quantization"] = dict(quantization)
        if embed:
            config["quantization"]["model.embed_tokens"] = dict(bits=embed, group_size=32)
    folder = os.path.join(target, name)
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(folder)
    weights = dict(tree_flatten(model.parameters()))
    if name.endswith("_apart"):
        for path in [path for path in weights if ".switch_mlp." in path]:
            for expert, weight in enumerate(weights.pop(path)):
                weights[path.replace("switch_mlp", f"experts.{expert}")] = weight
    if name.endswith("_hf"):
        as_transformers_saves(weights)
    if name.endswith("_joined"):
        as_ibm_saves(weights)
    if name.endswith("_blocks"):
        as_openai_saves(weights)
        config["quantization_config"] = dict(quant_method=config.pop("quantization")["mode"])
    if name.endswith("_sees"):
        weights = {f"language_model.{path}": weight for path, weight in weights.items()}
        weights["vision_tower.patches.weight"] = mx.zeros((2, 2))
        config = dict(model_type="gemma3", quantization=config.pop("quantization"), text_config=config)
    mx.save_safetensors(os.path.join(folder, "model.safetensors"), weights, metadata={"format": "mlx"})
    json.dump(config, open(os.path.join(folder, "config.json"), "w"), indent=1)
    logits = logits_in(model, mx.float32)
    # Of each position. At a few, rounding selects other experts or keys, and the error is as large as the logits.
    errors = (logits_in(model, mx.bfloat16) - logits).abs().max(axis=1).tolist()
    error = {"largest": float(f"{max(errors):.2g}"), "median": float(f"{statistics.median(errors):.2g}")}
    golden = {"prompt": PROMPT, "logits": logits[-1].tolist(), "bf16_error": error}
    json.dump(golden, open(os.path.join(folder, "golden.json"), "w"))
    print(name, logits[-1].abs().max().item(), error)

if __name__ == "__main__":
    for number, name in enumerate(VARIANTS):
        if name in (sys.argv[2:] or VARIANTS):
            write(sys.argv[1], name, number)
