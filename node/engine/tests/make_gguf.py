"""Tiny random models in their makers' layout, turned into GGUF by llama.cpp's converter and by `ollama create`.

usage: python -B node/engine/tests/make_gguf.py node/engine/tests/gguf LLAMA_CPP OLD_OLLAMA [NAME...]

LLAMA_CPP is its source folder (f5e6915c2). `llama-quantize` (b9222) and `ollama` (0.24.0) must be on the PATH. OLD_OLLAMA
is the program of 0.11.4, which has the first layout of gpt-oss. The script starts its own Ollama servers on loopback.
Packages: torch, transformers 5.27.1, safetensors, sentencepiece.

Every weight is a number that Q4_0 or MXFP4 holds exactly, so transformers' logits of the original are those of each file.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers

Json = dict[str, Any]
Weights = dict[str, torch.Tensor]

VOCAB = 320
PROMPT = [(7 * i * i + 3 * i + 5) % VOCAB for i in range(37)]
TEXT = "It's the  theme 12345\n\nof café"
BASE = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16,
        "vocab_size": VOCAB, "rms_norm_eps": 1e-6, "max_position_embeddings": 512}
QWEN = BASE | {
    "model_type": "qwen3_5_text", "num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"],
    "full_attention_interval": 2, "linear_num_key_heads": 2, "linear_num_value_heads": 6, "linear_key_head_dim": 32,
    "linear_value_head_dim": 32, "linear_conv_kernel_dim": 4, "mtp_num_hidden_layers": 1, "tie_word_embeddings": False,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e3, "partial_rotary_factor": 0.5,
                        "mrope_section": [2, 1, 1], "mrope_interleaved": True}}
QWEN_MOE = {key: value for key, value in QWEN.items() if key != "intermediate_size"} | {
    "model_type": "qwen3_5_moe_text", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 64}
GEMMA = BASE | {
    "model_type": "gemma4_text", "num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2,
    "global_head_dim": 32, "sliding_window": 8, "final_logit_softcapping": 5.0, "tie_word_embeddings": True,
    "rope_parameters": {
        "full_attention": {"rope_type": "proportional", "rope_theta": 1e3, "partial_rotary_factor": 0.5},
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e2}}}
GEMMA_MOE = GEMMA | {
    "attention_k_eq_v": True, "num_global_key_value_heads": 1, "num_kv_shared_layers": 0, "hidden_size_per_layer_input": 0,
    "enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 32}
GEMMA_E2B = GEMMA | {
    "intermediate_size": 32, "num_key_value_heads": 1, "num_kv_shared_layers": 2, "use_double_wide_mlp": True,
    "hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": VOCAB}
GPT_OSS = BASE | {
    "model_type": "gpt_oss", "num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"],
    "intermediate_size": 96, "sliding_window": 8, "num_local_experts": 4, "num_experts_per_tok": 2, "experts_per_token": 2,
    "tie_word_embeddings": False, "initial_context_length": 64, "rope_theta": 1e3,
    "rope_scaling": {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 64, "beta_fast": 32.0,
                     "beta_slow": 1.0, "truncate": False}}


@dataclass
class Family:
    architecture: str
    # llama.cpp's name of the pre-tokenizer, which it finds only for a published vocabulary.
    pre: str
    special: list[str]
    eos: str
    # The part of its vision tower that stands for all.
    tower: str = ""


QWEN_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", "<think>", "</think>"]
GEMMA_TOKENS = ["<pad>", "<eos>", "<bos>", "<unk>", "<|turn>", "<turn|>", "<|channel>", "<channel|>", "<|tool_response>"]
HARMONY_TOKENS = ["<|endoftext|>", "<|start|>", "<|message|>", "<|channel|>", "<|end|>", "<|return|>", "<|call|>"]
QWEN_TOWER = "model.visual.pos_embed.weight"
FAMILIES = {
    "qwen3_5_text": Family("Qwen3_5ForConditionalGeneration", "qwen35", QWEN_TOKENS, "<|im_end|>", QWEN_TOWER),
    "qwen3_5_moe_text": Family("Qwen3_5MoeForConditionalGeneration", "qwen35", QWEN_TOKENS, "<|im_end|>", QWEN_TOWER),
    "gemma4_text": Family("Gemma4ForConditionalGeneration", "gemma4", GEMMA_TOKENS, "<eos>",
                          "model.embed_audio.embedding_projection.weight"),
    "gpt_oss": Family("GptOssForCausalLM", "gpt-4o", HARMONY_TOKENS, "<|return|>"),
}
# Each file's model, and the options of llama.cpp's converter; None for Ollama.
FILES: dict[str, tuple[Json, list[str] | None]] = {
    "qwen3_5_q4": (QWEN, []),
    "qwen3_5_moe_q4": (QWEN_MOE, ["--fuse-gate-up-exps", "--fuse-qkv"]),
    "qwen3_5_moe_ollama": (QWEN_MOE, None),
    "gemma4_moe_q4": (GEMMA_MOE, []),
    "gemma4_e2b_ollama": (GEMMA_E2B, None),
    "gpt_oss_q4": (GPT_OSS, []),
    "gpt_oss_ollama": (GPT_OSS, None),
}
CONVERTER = """import runpy, sys
source, pre, *options = sys.argv[1:]
sys.path[:0] = [source, source + '/gguf-py']
import conversion.base
conversion.base.TextModel.get_vocab_base_pre = lambda self, tokenizer: pre
sys.argv = [source + '/convert_hf_to_gguf.py', *options]
runpy.run_path(sys.argv[0], run_name='__main__')"""


def draw(name: str, shape: torch.Size, is_qwen: bool) -> torch.Tensor:
    if len(shape) > 1 and shape[-1] % 32 == 0:
        # Q4_0 takes its scale from each block's -8.
        codes = torch.randint(-7, 8, (shape.numel() // 32, 32)).float()
        codes.scatter_(1, torch.randint(0, 32, (len(codes), 1)), -8.0)
        return (codes * torch.randint(2, 5, (len(codes), 1)) / 128).reshape(shape)
    # Qwen stores its norms less one, but for those of the delta layers.
    is_about_one = ("norm" in name or "scal" in name) and (not is_qwen or "linear_attn" in name)
    spread, mean = (1.0, -1.5) if name.endswith(("A_log", "dt_bias")) else (0.25, float(is_about_one))
    return ((torch.randn(shape) * spread + mean) * 64).round() / 64


def with_mxfp4_experts(weights: Weights) -> Weights:
    """Draws the experts of `weights` anew, and returns the tensors as OpenAI saves them."""
    magnitudes = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    saved = dict(weights)
    for name in [name for name in weights if name.endswith(("gate_up_proj", "down_proj"))]:
        experts, columns, rows = saved.pop(name).shape
        codes = torch.randint(0, 16, (experts, rows, columns // 32, 32))
        scales = torch.randint(121, 124, (experts, rows, columns // 32))
        values = torch.cat([magnitudes, -magnitudes])[codes] * 2.0 ** (scales[..., None] - 127)
        weights[name] = values.flatten(2).transpose(1, 2)
        saved[f"{name}_blocks"] = (codes[..., ::2] | codes[..., 1::2] << 4).to(torch.uint8)
        saved[f"{name}_scales"] = scales.to(torch.uint8)
    return saved


def mtp_head(weights: Weights) -> Weights:
    hidden = len(weights["model.norm.weight"])
    layer = "model.layers.1."
    shapes = {name.replace(layer, "mtp.layers.0."): weight.shape for name, weight in weights.items() if layer in name}
    shapes["mtp.fc.weight"] = torch.Size([hidden, 2 * hidden])
    for norm in ["norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"]:
        shapes[f"mtp.{norm}.weight"] = torch.Size([hidden])
    return {name: draw(name, shape, is_qwen=True) for name, shape in shapes.items()}


def make_tokenizer(family: Family) -> Tokenizer:
    is_gemma = family.pre == "gemma4"
    space = "▁" if is_gemma else "Ġ"
    merges = [("t", "h"), ("th", "e"), (space, "the"), ("m", "e"), ("1", "2"), ("3", "4"), ("t", "'"), ("'", "s")]
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    if is_gemma:
        alphabet = [*family.special, *(f"<0x{byte:02X}>" for byte in range(256)), *"▁them1234's"]
    vocab = {token: index for index, token in enumerate([*alphabet, *map("".join, merges)])}
    if is_gemma:
        vocab |= {f"<unused{index}>": index for index in range(len(vocab), VOCAB)}
        tokenizer = Tokenizer(models.BPE(vocab, merges, unk_token="<unk>", byte_fallback=True))
        tokenizer.normalizer = normalizers.Replace(" ", space)
        tokenizer.decoder = decoders.Sequence([decoders.Replace(space, " "), decoders.ByteFallback(), decoders.Fuse()])
    else:
        # The published expressions, as far as TEXT needs them.
        words = r"'s| ?\p{L}+|\p{N}" if family.pre == "qwen35" else r" ?\p{L}+(?:'s)?|\p{N}{1,3}"
        tokenizer = Tokenizer(models.BPE(vocab, merges))
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([
            pre_tokenizers.Split(Regex(words + r"|\s*\n+|\s+(?!\S)|\s+"), "isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)])
        tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(family.special)
    return tokenizer


def write_original(folder: Path, text_config: Json) -> Json:
    """Writes a model as its makers would, and returns what the tests expect of it."""
    family = FAMILIES[text_config["model_type"]]
    is_qwen = family.pre == "qwen35"
    config = transformers.AutoConfig.for_model(**json.loads(json.dumps(text_config)))
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager").eval()
    weights = {name: draw(name, weight.shape, is_qwen) for name, weight in model.state_dict().items()}
    saved = with_mxfp4_experts(weights) if family.pre == "gpt-4o" else dict(weights)
    if text_config["tie_word_embeddings"]:
        weights["lm_head.weight"] = weights["model.embed_tokens.weight"]
        del saved["lm_head.weight"]
    model.load_state_dict(weights)
    outer = text_config | {"quantization_config": {"quant_method": "mxfp4"}}
    if family.tower:
        outer = {"model_type": text_config["model_type"].removesuffix("_text"), "text_config": text_config}
        saved = {name.replace("model.", "model.language_model.", 1): weight for name, weight in saved.items()}
        saved[family.tower] = torch.zeros(2, 32)
    head = mtp_head(weights) if is_qwen else {}
    saved = {name: weight.bfloat16() if weight.is_floating_point() else weight for name, weight in (saved | head).items()}
    save_file(saved, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(outer | {"architectures": [family.architecture]}))
    tokenizer = make_tokenizer(family)
    tokenizer.save(str(folder / "tokenizer.json"))
    marks = {"eos_token": family.eos} | ({"bos_token": "<bos>", "unk_token": "<unk>"} if "<bos>" in family.special else {})
    (folder / "tokenizer_config.json").write_text(json.dumps(marks | {"tokenizer_class": "PreTrainedTokenizerFast"}))
    with torch.no_grad():
        logits = model(torch.tensor([PROMPT])).logits[0, -1]
    text = TEXT + "".join(family.special[-3:])
    return {
        "prompt": PROMPT, "logits": [round(logit, 6) for logit in logits.tolist()],
        "text": text, "tokens": tokenizer.encode(text).ids,
        "special": {token: tokenizer.token_to_id(token) for token in family.special},
        "mtp_norm_sums": {name: (weight + 1).sum().item() for name, weight in head.items() if "norm" in name},
    }


def by_llama_cpp(source: str, folder: Path, pre: str, options: list[str], target: Path) -> None:
    whole = str(folder / "whole.gguf")
    convert = [str(folder), "--outfile", whole, "--outtype", "bf16", "--model-name", target.stem, *options]
    subprocess.run([sys.executable, "-B", "-c", CONVERTER, source, pre, *convert], check=True)
    # `--pure` would convert the experts too.
    keep_experts = ["--tensor-type", "_exps=mxfp4", "--output-tensor-type", "q4_0"]
    subprocess.run(["llama-quantize", *(keep_experts if pre == "gpt-4o" else ["--pure"]), whole, str(target), "Q4_0", "1"], check=True)


def as_openais_original(folder: Path) -> None:
    """Rewrites gpt-oss in the layout of OpenAI's `original` folder, from which Ollama's library was made."""
    renames = {
        "model.layers": "block", "model.embed_tokens": "embedding", "lm_head": "unembedding",
        "model.norm.weight": "norm.scale", "input_layernorm.weight": "attn.norm.scale", "self_attn": "attn", "o_proj": "out",
        "post_attention_layernorm.weight": "mlp.norm.scale", "router": "gate", "experts.gate_up_proj": "mlp1",
        "experts.down_proj": "mlp2", "_blocks": "_weight.blocks", "_scales": "_weight.scales"}
    weights = {}
    for name, weight in load_file(folder / "model.safetensors").items():
        for old, new in renames.items():
            name = name.replace(old, new)
        weights[name] = weight
    for name in [name for name in weights if "q_proj" in name]:
        parts = [weights.pop(name.replace("q_proj", f"{part}_proj")) for part in "qkv"]
        weights[name.replace("q_proj", "qkv")] = torch.cat(parts)
    save_file(weights, folder / "model.safetensors")
    config = json.loads((folder / "config.json").read_text())
    del config["max_position_embeddings"]
    config |= {"num_experts": config["num_local_experts"], "rope_scaling_factor": config["rope_scaling"]["factor"]}
    (folder / "config.json").write_text(json.dumps(config))


def by_ollama(program: str, folder: Path, target: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (folder / "Modelfile").write_text("FROM .\n")
    with tempfile.TemporaryDirectory() as home:
        store = Path(home, "models")
        env = os.environ | {"HOME": home, "OLLAMA_MODELS": str(store), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
        with subprocess.Popen([program, "serve"], env=env) as server:
            try:
                while server.poll() is None and subprocess.run([program, "list"], env=env, check=False).returncode:
                    time.sleep(0.2)
                subprocess.run([program, "create", "tiny"], cwd=folder, env=env, check=True)
            finally:
                server.terminate()
        layers = json.loads((store / "manifests/registry.ollama.ai/library/tiny/latest").read_text())["layers"]
        digest = next(layer["digest"] for layer in layers if layer["mediaType"].endswith(".model"))
        shutil.copyfile(store / "blobs" / digest.replace(":", "-"), target)


def main() -> None:
    target, source, old_ollama, *names = sys.argv[1:]
    Path(target).mkdir(exist_ok=True)
    for name in names or FILES:
        config, options = FILES[name]
        torch.manual_seed(list(FILES).index(name))
        file = Path(target, f"{name}.gguf")
        with tempfile.TemporaryDirectory() as folder:
            golden = write_original(Path(folder), config)
            if options is None and config is GPT_OSS:
                as_openais_original(Path(folder))
                by_ollama(old_ollama, Path(folder), file)
            elif options is None:
                by_ollama("ollama", Path(folder), file)
            else:
                by_llama_cpp(source, Path(folder), FAMILIES[config["model_type"]].pre, options, file)
        file.with_suffix(".json").write_text(json.dumps(golden))


if __name__ == "__main__":
    main()
