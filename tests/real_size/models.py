"""Model folders at real size, whose weights are holes."""

import json
import tomllib
from dataclasses import dataclass, field, replace
from pathlib import Path

from families import FAMILIES, Config, embedding_gemma, mtp_head, ngram_table
from tensors import Tensors

SHAPES: dict[str, Config] = tomllib.loads(Path(__file__).with_name("shapes.toml").read_text())
BONSAI = "Bonsai 2 27B, in 2 bits"
KV_IN_8_BITS = ", KV in 8 bits"
WITH_ADAPTER = ", with an adapter"
# The defaults of `mlx_lm.lora`, which adapts every linear layer of the last blocks.
ADAPTER_RANK, ADAPTED_LAYERS = 8, 16
# As node/store/src/adapter.rs stores it.
FINE_TUNE_TYPE = "a fine-tune with an adapter, which needs Pomona 0.11.0"
HADAMARD_BLOCK = 1024
# Keys of `shapes.toml` that no config.json has.
OWN_KEYS = ("billions", "sampling")
# The tokenizer has a token for each byte, and then these.
SPECIAL_TOKENS = ("<s>", "</s>")
SMALL_VOCABULARY = 320
CHAT_TEMPLATE = (
    "{% for message in messages %}<{{ message.role }}>{{ message.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)


@dataclass(frozen=True)
class Model:
    config: Config
    tensors: Tensors
    head: Tensors | None = None
    kv_bits: int = 16
    sampling: dict[str, float] = field(default_factory=dict)
    table: Tensors | None = None
    adapter: Tensors | None = None

    def without_head(self) -> "Model":
        return replace(self, head=None)

    def write(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        config = {"model_type": FINE_TUNE_TYPE, "base": self.config} if self.adapter else self.config
        (folder / "config.json").write_text(json.dumps(config))
        if self.adapter:
            self.adapter.write_sparse(folder / "model-adapter.safetensors")
        if self.sampling:
            (folder / "generation_config.json").write_text(json.dumps({"do_sample": True} | self.sampling))
        if self.table:
            self.tensors.write_sparse(folder / "model-00001-of-00002.safetensors")
            self.table.write_sparse(folder / "model-00002-of-00002.safetensors")
        else:
            self.tensors.write_sparse(folder / "model.safetensors")
        if self.head:
            self.head.write_sparse(folder / "mtp.safetensors")
        write_tokenizer(folder)


def named(title: str) -> Model:
    """Returns the model of a row of the manual, with an MTP head if its family has one."""
    if title.endswith(KV_IN_8_BITS):
        return replace(named(title.removesuffix(KV_IN_8_BITS)), kv_bits=8)
    if title.endswith(WITH_ADAPTER):
        return with_adapter(named(title.removesuffix(WITH_ADAPTER)))
    if title == BONSAI:
        return bonsai()
    model = of_shape(SHAPES[title])
    billions, published = model.tensors.parameters / 1e9, SHAPES[title]["billions"]
    assert abs(billions / published - 1) < 0.01, f"{title} has {billions:.2f} billion parameters, not {published}"
    return model


def of_shape(shape: Config) -> Model:
    config = {key: value for key, value in shape.items() if key not in OWN_KEYS}
    if full_layers := config.pop("full_attention_layers", None):
        indices = range(config["num_hidden_layers"])
        config["layer_types"] = ["full_attention" if i in full_layers else "sliding_attention" for i in indices]
    tensors = Tensors()
    FAMILIES[config["model_type"]](tensors, config)
    config["quantization"] = {"bits": tensors.bits, "group_size": tensors.group_size}
    head = mtp_head(config) if config["model_type"].startswith("qwen3_5") else None

    table = ngram_table(config) if "ple_layer_ids" in config else None
    if table:
        shards = (name.removesuffix(".weight") for name in table.entries if name.endswith(".weight"))
        config["quantization"] |= {shard: {"bits": table.bits, "group_size": table.group_size} for shard in shards}
    return Model(config, tensors, head, sampling=shape.get("sampling", {}), table=table)


def with_adapter(base: Model) -> Model:
    layers = base.config["num_hidden_layers"]
    adapted = tuple(f"model.layers.{layer}." for layer in range(layers - ADAPTED_LAYERS, layers))
    adapter = Tensors(float_type="F32")
    for name, (_, shape) in base.tensors.entries.items():
        if name.startswith(adapted) and name.endswith(".scales"):
            path, (outputs, groups) = name.removesuffix(".scales"), shape
            adapter.plain(f"{path}.lora_a", groups * base.tensors.group_size, ADAPTER_RANK)
            adapter.plain(f"{path}.lora_b", ADAPTER_RANK, outputs)
    return replace(base, adapter=adapter)


def bonsai() -> Model:
    """The 27B in 2 bits, with a rotation before every matrix. It is published without an MTP head."""
    text = {key: value for key, value in SHAPES["Qwen3.5-27B"].items() if key not in OWN_KEYS}
    tensors = Tensors(bits=2, group_size=128, float_type="F16")
    FAMILIES["qwen3_5"](tensors, text)
    modules = []
    for name, (_, shape) in list(tensors.entries.items()):
        if name.endswith(".scales"):
            path = name.removesuffix(".scales")
            tensors.entries[f"{path}.signs"] = ("F32", (shape[-1] * tensors.group_size,))
            is_embedding = path == "model.embed_tokens"
            modules.append({"path": path, "block": HADAMARD_BLOCK, "embedding": is_embedding, "dtype": "float16"})
    config = {
        "model_type": "prism_hadamard_qwen35",
        "quantization": {"bits": tensors.bits, "group_size": tensors.group_size, "mode": "affine"},
        "text_config": text | {"model_type": "qwen3_5_text"},
        "modules": modules,
    }
    return Model(config, tensors)


def tiny() -> Model:
    """A model of 28 KB."""
    sizes = {"hidden_size": 64, "intermediate_size": 64, "head_dim": 64, "vocab_size": SMALL_VOCABULARY}
    counts = {"num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
    return of_shape(SHAPES["Granite 3.3 8B"] | sizes | counts)


def coder() -> Model:
    """A dense model of 1.5 billion parameters, as for inline completion."""
    sizes = {"hidden_size": 1536, "intermediate_size": 8960, "head_dim": 128, "vocab_size": 151_936}
    counts = {"num_hidden_layers": 28, "num_attention_heads": 12, "num_key_value_heads": 2}
    return of_shape(SHAPES["Granite 3.3 8B"] | sizes | counts)


def embedding_gemma_config(layer_types: list[str]) -> Config:
    return {
        "model_type": "gemma3_text",
        "architectures": ["Gemma3TextModel"],
        "use_bidirectional_attention": True,
        "dtype": "float32",
        "hidden_size": 768,
        "intermediate_size": 1152,
        "num_hidden_layers": len(layer_types),
        "layer_types": layer_types,
        "sliding_window": 512,
        "num_attention_heads": 3,
        "num_key_value_heads": 1,
        "head_dim": 256,
        "query_pre_attn_scalar": 256,
        "vocab_size": SMALL_VOCABULARY,
        "max_position_embeddings": 2048,
        "rms_norm_eps": 1e-6,
        "rope_theta": 1e6,
        "rope_local_base_freq": 1e4,
    }


def embedder() -> Model:
    """EmbeddingGemma's shape with all its layers, as a pull stores it."""
    config = embedding_gemma_config((["sliding_attention"] * 5 + ["full_attention"]) * 4)
    pooling = {"pooling": "mean", "normalize": False, "activation": None}
    config["pomona_encoder"] = pooling | {"max_tokens": None, "lowercase": False, "prefix": ""}
    return Model(config, embedding_gemma(config))


def write_embedding_gemma(folder: Path) -> None:
    """Writes two layers of EmbeddingGemma at their real width. A pull copies them, so the rest is left out."""
    config = embedding_gemma_config(["sliding_attention", "full_attention"])
    Model(config, embedding_gemma(config)).write(folder)
    modules = [
        {"idx": 0, "name": "0", "path": "", "type": "sentence_transformers.models.Transformer"},
        {"idx": 1, "name": "1", "path": "1_Pooling", "type": "sentence_transformers.models.Pooling"},
    ]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "1_Pooling").mkdir()
    pooling = {"word_embedding_dimension": config["hidden_size"], "pooling_mode_mean_tokens": True}
    (folder / "1_Pooling/config.json").write_text(json.dumps(pooling))


def token_ids(text: str) -> list[int]:
    """Returns the tokens of a text of printable ASCII without spaces."""
    assert all("!" <= character <= "~" for character in text), text
    return [ord(character) - ord("!") for character in text]


def write_tokenizer(folder: Path) -> None:
    """Writes a byte-level tokenizer without merges, so that a character of ASCII is a token."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    alphabet = [chr(code) for code in (*printable, *range(0x100, 0x200 - len(printable)))]
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [{"id": i, "content": text} | flags for i, text in enumerate(SPECIAL_TOKENS, len(alphabet))],
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": {text: i for i, text in enumerate(alphabet)}, "merges": []},
    }
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    begin, end = SPECIAL_TOKENS
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": begin, "eos_token": end}))
    (folder / "chat_template.jinja").write_text(CHAT_TEMPLATE)
