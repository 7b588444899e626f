"""The tensors of each family, as MLX's conversions name them. The engine's loader checks every shape."""

from collections.abc import Callable
from typing import Any

from tensors import Tensors

Config = dict[str, Any]
TWO_NORMS = ("input_layernorm", "post_attention_layernorm")
FOUR_NORMS = (*TWO_NORMS, "pre_feedforward_layernorm", "post_feedforward_layernorm")
TABLE_SHARDS = 512


def ends(tensors: Tensors, config: Config, embedding: str = "model.embed_tokens", norm: str = "model.norm") -> None:
    vocabulary, hidden = config["vocab_size"], config["hidden_size"]
    tensors.linear(embedding, vocabulary, hidden)
    tensors.plain(f"{norm}.weight", hidden)
    if not config["tie_word_embeddings"]:
        tensors.linear("lm_head", vocabulary, hidden)


def layers(config: Config, prefix: str = "model") -> list[tuple[int, str]]:
    return [(index, f"{prefix}.layers.{index}") for index in range(config["num_hidden_layers"])]


def attention(tensors: Tensors, config: Config, name: str, *, gated: bool = False, out: str = "o_proj") -> None:
    """`gated` puts an output gate into the projection of the queries."""
    hidden, dim = config["hidden_size"], config["head_dim"]
    width = config["num_attention_heads"] * dim
    tensors.linear(f"{name}.q_proj", 2 * width if gated else width, hidden)
    tensors.linear(f"{name}.k_proj", config["num_key_value_heads"] * dim, hidden)
    if not config.get("attention_k_eq_v"):
        tensors.linear(f"{name}.v_proj", config["num_key_value_heads"] * dim, hidden)
    tensors.linear(f"{name}.{out}", hidden, width)


def normed_attention(tensors: Tensors, config: Config, layer: str, *, gated: bool = False) -> None:
    attention(tensors, config, f"{layer}.self_attn", gated=gated)
    tensors.norms(f"{layer}.self_attn", config["head_dim"], "q_norm", "k_norm")


def latent_attention(tensors: Tensors, config: Config, name: str, out: str = "o_proj") -> None:
    hidden, heads = config["hidden_size"], config["num_attention_heads"]
    query_rank, rank = config["q_lora_rank"], config["kv_lora_rank"]
    still, rotary, value = config["qk_nope_head_dim"], config["qk_rope_head_dim"], config["v_head_dim"]
    tensors.linear(f"{name}.q_a_proj", query_rank, hidden)
    tensors.norms(name, query_rank, "q_a_layernorm")
    tensors.linear(f"{name}.q_b_proj", heads * (still + rotary), query_rank)
    tensors.linear(f"{name}.kv_a_proj_with_mqa", rank + rotary, hidden)
    tensors.norms(name, rank, "kv_a_layernorm")
    tensors.linear(f"{name}.embed_q", heads, rank, still)
    tensors.linear(f"{name}.unembed_out", heads, value, rank)
    tensors.linear(f"{name}.{out}", hidden, heads * value)


def dense_mlp(tensors: Tensors, config: Config, name: str) -> None:
    tensors.mlp(name, config["hidden_size"], config["intermediate_size"])


def routed_mlp(tensors: Tensors, config: Config, name: str, bias: str | None = None) -> None:
    """Routers with a bias stay in floating point."""
    hidden, experts = config["hidden_size"], config.get("n_routed_experts") or config["num_experts"]
    tensors.mlp(f"{name}.switch_mlp", hidden, config["moe_intermediate_size"], experts)
    if bias is None:
        tensors.linear(f"{name}.gate", experts, hidden)
    else:
        tensors.plain(f"{name}.gate.weight", experts, hidden)
        tensors.plain(f"{name}.{bias}", experts)


def granite(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    for _, layer in layers(config):
        tensors.norms(layer, config["hidden_size"], *TWO_NORMS)
        attention(tensors, config, f"{layer}.self_attn")
        dense_mlp(tensors, config, f"{layer}.mlp")


def qwen3_moe(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    for _, layer in layers(config):
        tensors.norms(layer, config["hidden_size"], *TWO_NORMS)
        normed_attention(tensors, config, layer)
        routed_mlp(tensors, config, f"{layer}.mlp")


def delta_rule(tensors: Tensors, config: Config, name: str) -> None:
    hidden, heads = config["hidden_size"], config["linear_num_value_heads"]
    values = heads * config["linear_value_head_dim"]
    channels = 2 * config["linear_num_key_heads"] * config["linear_key_head_dim"] + values
    tensors.linear(f"{name}.in_proj_qkv", channels, hidden)
    tensors.linear(f"{name}.in_proj_z", values, hidden)
    tensors.linear(f"{name}.in_proj_a", heads, hidden)
    tensors.linear(f"{name}.in_proj_b", heads, hidden)
    tensors.plain(f"{name}.conv1d.weight", channels, config["linear_conv_kernel_dim"], 1)
    tensors.plain(f"{name}.A_log", heads)
    tensors.plain(f"{name}.dt_bias", heads)
    tensors.norms(name, config["linear_value_head_dim"], "norm")
    tensors.linear(f"{name}.out_proj", hidden, values)


def qwen3_5_layer(tensors: Tensors, config: Config, layer: str, *, attends: bool) -> None:
    tensors.norms(layer, config["hidden_size"], *TWO_NORMS)
    qwen3_5_blocks(tensors, config, layer, attends=attends)


def qwen3_5_blocks(tensors: Tensors, config: Config, layer: str, *, attends: bool) -> None:
    hidden = config["hidden_size"]
    if attends:
        normed_attention(tensors, config, layer, gated=True)
    else:
        delta_rule(tensors, config, f"{layer}.linear_attn")
    if "num_experts" in config:
        routed_mlp(tensors, config, f"{layer}.mlp")
        tensors.mlp(f"{layer}.mlp.shared_expert", hidden, config["shared_expert_intermediate_size"])
        tensors.linear(f"{layer}.mlp.shared_expert_gate", 1, hidden)
    else:
        dense_mlp(tensors, config, f"{layer}.mlp")


def qwen3_5(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    for index, layer in layers(config):
        qwen3_5_layer(tensors, config, layer, attends=(index + 1) % config["full_attention_interval"] == 0)


def stream_gates(tensors: Tensors, config: Config, name: str) -> None:
    width = config["hc_count"] * config["hidden_size"]
    tensors.linear(f"{name}.input_mix_weight_down", config["hc_lowrank"], width)
    tensors.linear(f"{name}.input_mix_weight_up", width, config["hc_lowrank"])
    tensors.norms(name, width, "hc_norm")


def qwen4(tensors: Tensors, config: Config) -> None:
    """Without the table, which `ngram_table` has."""
    hidden, width = config["hidden_size"], config["hc_count"] * config["hidden_size"]
    for name in ("model.embed_tokens", "lm_head"):
        tensors.linear(name, config["vocab_size"], hidden)
    stream_gates(tensors, config, "model.hyper_connection_mixer")

    for index, layer in layers(config):
        attends = (index + 1) % config["full_attention_interval"] == 0
        qwen3_5_blocks(tensors, config, layer, attends=attends)
        for block in ("attn", "mlp"):
            stream_gates(tensors, config, f"{layer}.{block}_hyper_connection")
            tensors.linear(f"{layer}.{block}_hyper_connection.block_inject_weight", config["hc_count"], width)
        if attends:
            indexer, dim = f"{layer}.self_attn.indexer", config["indexer_head_dim"]
            tensors.linear(f"{indexer}.index_qk_proj", (config["indexer_n_heads"] + 1) * dim, hidden)
            tensors.norms(indexer, dim, "q_layernorm", "k_layernorm")
        if index + 1 in config["ple_layer_ids"]:
            tensors.linear(f"{layer}.ple.key_proj", width, config["ple_embed_dim"])
            tensors.linear(f"{layer}.ple.value_proj", hidden, config["ple_embed_dim"])
            tensors.norms(f"{layer}.ple", width, "norm_key", "norm_query", "norm_conv")
            tensors.plain(f"{layer}.ple.conv1d.weight", width, config["ple_conv_kernel_size"], 1)


def ngram_table(config: Config) -> Tensors:
    """Its rows have groups of 32 numbers. The hash's constants are made up."""
    tensors, path = Tensors(group_size=32), f"model.layers.{config['ple_layer_ids'][0] - 1}.ple.ple_embedding"
    heads, rows = (config["ngram_size"] - 1) * config["heads_per_ngram"], config["ngram_vocab_size_base"]
    sizes = [rows - 1 - 2 * head for head in range(heads)]
    sizes[-1] += heads * rows - sum(sizes)
    tensors.integers = {
        f"{path}.layer_multipliers": [23_703_573_157_769, 20_109_073_645_365, 8_052_911_324_071],
        f"{path}.ngram_heads_vocab_sizes": sizes,
        f"{path}.ngram_heads_offsets": [sum(sizes[:head]) for head in range(heads)],
    }

    for shard in range(TABLE_SHARDS):
        name = f"{path}.ngram_embedding.shards.{shard}"
        tensors.linear(name, heads * rows // TABLE_SHARDS, config["ple_embed_dim"] // heads)
    return tensors


def mtp_head(config: Config) -> Tensors:
    tensors, hidden = Tensors(), config["hidden_size"]
    tensors.norms("mtp", hidden, "pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
    tensors.linear("mtp.fc", hidden, 2 * hidden)
    qwen3_5_layer(tensors, config, "mtp.layers.0", attends=True)
    return tensors


def gemma4(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    windowed = config | {"attention_k_eq_v": False}
    full = config | {
        "head_dim": config["global_head_dim"],
        "num_key_value_heads": config["num_global_key_value_heads"],
    }
    for index, layer in layers(config):
        tensors.norms(layer, config["hidden_size"], *FOUR_NORMS)
        tensors.plain(f"{layer}.layer_scalar", 1)
        is_full = (index + 1) % config["sliding_window_pattern"] == 0
        normed_attention(tensors, full if is_full else windowed, layer)
        dense_mlp(tensors, config, f"{layer}.mlp")


def glm_flash(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    hidden = config["hidden_size"]
    for index, layer in layers(config):
        tensors.norms(layer, hidden, *TWO_NORMS)
        latent_attention(tensors, config, f"{layer}.self_attn")
        if index < config["first_k_dense_replace"]:
            dense_mlp(tensors, config, f"{layer}.mlp")
        else:
            routed_mlp(tensors, config, f"{layer}.mlp", "gate.e_score_correction_bias")
            tensors.mlp(f"{layer}.mlp.shared_experts", hidden, config["moe_intermediate_size"])


def lfm2_moe(tensors: Tensors, config: Config) -> None:
    ends(tensors, config, norm="model.embedding_norm")
    hidden = config["hidden_size"]
    for index, layer in layers(config):
        tensors.norms(layer, hidden, "operator_norm", "ffn_norm")
        if index in config["full_attn_idxs"]:
            attention(tensors, config, f"{layer}.self_attn", out="out_proj")
            tensors.norms(f"{layer}.self_attn", config["head_dim"], "q_layernorm", "k_layernorm")
        else:
            tensors.linear(f"{layer}.conv.in_proj", 3 * hidden, hidden)
            tensors.plain(f"{layer}.conv.conv.weight", hidden, config["conv_L_cache"], 1)
            tensors.linear(f"{layer}.conv.out_proj", hidden, hidden)
        if index < config["num_dense_layers"]:
            dense_mlp(tensors, config, f"{layer}.feed_forward")
        else:
            routed_mlp(tensors, config, f"{layer}.feed_forward", "expert_bias")


def muse_glimmer(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    hidden = config["hidden_size"]
    for _, layer in layers(config):
        tensors.norms(layer, hidden, *FOUR_NORMS)
        attention(tensors, config, f"{layer}.self_attn")
        tensors.linear(f"{layer}.self_attn.gate_proj", config["num_attention_heads"] * config["head_dim"], hidden)
        dense_mlp(tensors, config, f"{layer}.mlp")


def mlp_with_shared_expert(tensors: Tensors, config: Config, index: int, layer: str, bias: str) -> None:
    if index in config["mlp_only_layers"]:
        dense_mlp(tensors, config, f"{layer}.mlp")
    else:
        routed_mlp(tensors, config, f"{layer}.mlp", bias)
        tensors.mlp(f"{layer}.mlp.shared_expert", config["hidden_size"], config["shared_expert_intermediate_size"])


def laguna(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    for index, layer in layers(config):
        heads = config["num_attention_heads_per_layer"][index]
        tensors.norms(layer, config["hidden_size"], *TWO_NORMS)
        normed_attention(tensors, config | {"num_attention_heads": heads}, layer)
        tensors.linear(f"{layer}.self_attn.g_proj", heads, config["hidden_size"])
        mlp_with_shared_expert(tensors, config, index, layer, "gate.e_score_correction_bias")


def flint(tensors: Tensors, config: Config) -> None:
    ends(tensors, config)
    for index, layer in layers(config):
        tensors.norms(layer, config["hidden_size"], *TWO_NORMS)
        normed_attention(tensors, config, layer)
        tensors.plain(f"{layer}.self_attn.softmax_offset", config["num_attention_heads"])
        mlp_with_shared_expert(tensors, config, index, layer, "expert_bias")


def mamba(tensors: Tensors, config: Config, name: str) -> None:
    hidden, heads = config["hidden_size"], config["mamba_num_heads"]
    width = heads * config["mamba_head_dim"]
    channels = width + 2 * config["n_groups"] * config["ssm_state_size"]
    tensors.linear(f"{name}.in_proj", width + channels + heads, hidden)
    tensors.plain(f"{name}.conv1d.weight", channels, config["conv_kernel"], 1)
    tensors.plain(f"{name}.conv1d.bias", channels)
    for vector in ("A_log", "D", "dt_bias"):
        tensors.plain(f"{name}.{vector}", heads)
    tensors.norms(name, width, "norm")
    tensors.linear(f"{name}.out_proj", hidden, width)


def ungated_experts(tensors: Tensors, config: Config, name: str) -> None:
    hidden, experts = config["hidden_size"], config["n_routed_experts"]
    inner, shared = config["moe_intermediate_size"], config["moe_shared_expert_intermediate_size"]
    tensors.plain(f"{name}.gate.weight", experts, hidden)
    tensors.plain(f"{name}.gate.e_score_correction_bias", experts)
    tensors.linear(f"{name}.switch_mlp.fc1", experts, inner, hidden)
    tensors.linear(f"{name}.switch_mlp.fc2", experts, hidden, inner)
    tensors.linear(f"{name}.shared_experts.up_proj", shared, hidden)
    tensors.linear(f"{name}.shared_experts.down_proj", hidden, shared)


def nemotron(tensors: Tensors, config: Config) -> None:
    ends(tensors, config, "backbone.embeddings", "backbone.norm_f")
    mixers = {"M": mamba, "*": attention, "E": ungated_experts}
    for index, layer in layers(config, "backbone"):
        tensors.norms(layer, config["hidden_size"], "norm")
        mixers[config["hybrid_override_pattern"][index]](tensors, config, f"{layer}.mixer")


def delta_rule_by_channel(tensors: Tensors, config: Config, name: str) -> None:
    hidden, heads = config["hidden_size"], config["num_attention_heads"]
    width = heads * config["head_dim"]
    for part in "qkvgf":
        tensors.linear(f"{name}.{part}_proj", width, hidden)
    for part in "qkv":
        tensors.plain(f"{name}.{part}_conv1d.weight", width, config["short_conv_kernel_size"], 1)
    tensors.linear(f"{name}.b_proj", heads, hidden)
    tensors.plain(f"{name}.A_log", heads)
    tensors.plain(f"{name}.dt_bias", width)
    tensors.norms(name, config["head_dim"], "o_norm")
    tensors.linear(f"{name}.o_proj", hidden, width)


def ling(tensors: Tensors, config: Config) -> None:
    ends(tensors, config, "model.word_embeddings")
    hidden = config["hidden_size"]
    for index, layer in layers(config):
        tensors.norms(layer, hidden, *TWO_NORMS)
        if (index + 1) % config["layer_group_size"] == 0:
            latent_attention(tensors, config, f"{layer}.attention", "dense")
            tensors.linear(f"{layer}.attention.g_proj", config["num_attention_heads"], hidden)
        else:
            delta_rule_by_channel(tensors, config, f"{layer}.attention")
        if index < config["first_k_dense_replace"]:
            dense_mlp(tensors, config, f"{layer}.mlp")
        else:
            routed_mlp(tensors, config, f"{layer}.mlp", "gate.expert_bias")
            tensors.mlp(f"{layer}.mlp.shared_experts", hidden, config["moe_shared_expert_intermediate_size"])


def embedding_gemma(config: Config) -> Tensors:
    """In f32 and without quantisation, as Google publishes it."""
    tensors = Tensors(float_type="F32")
    hidden, inner, dim = config["hidden_size"], config["intermediate_size"], config["head_dim"]
    queries, keys = config["num_attention_heads"] * dim, config["num_key_value_heads"] * dim
    matrices = {
        "self_attn.q_proj": (queries, hidden),
        "self_attn.k_proj": (keys, hidden),
        "self_attn.v_proj": (keys, hidden),
        "self_attn.o_proj": (hidden, queries),
        "mlp.gate_proj": (inner, hidden),
        "mlp.up_proj": (inner, hidden),
        "mlp.down_proj": (hidden, inner),
    }
    tensors.plain("embed_tokens.weight", config["vocab_size"], hidden)
    tensors.plain("norm.weight", hidden)
    for index in range(config["num_hidden_layers"]):
        tensors.norms(f"layers.{index}", hidden, *FOUR_NORMS)
        tensors.norms(f"layers.{index}.self_attn", dim, "q_norm", "k_norm")
        for name, shape in matrices.items():
            tensors.plain(f"layers.{index}.{name}.weight", *shape)
    return tensors


FAMILIES: dict[str, Callable[[Tensors, Config], None]] = {
    "bailing_hybrid": ling,
    "flint": flint,
    "gemma4_text": gemma4,
    "glm4_moe_lite": glm_flash,
    "granite": granite,
    "laguna": laguna,
    "lfm2_moe": lfm2_moe,
    "muse_glimmer": muse_glimmer,
    "nemotron_h": nemotron,
    "qwen3_5": qwen3_5,
    "qwen3_5_moe": qwen3_5,
    "qwen3_moe": qwen3_moe,
    "qwen4_moe": qwen4,
}
