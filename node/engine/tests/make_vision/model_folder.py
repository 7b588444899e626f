"""Writes a family's model in its makers' layout, and converts it to mlx-community's."""

import contextlib
import io
import json
import shutil
from pathlib import Path

import mlx.core as mx
import numpy as np
import torch
import transformers
from mlx_vlm.convert import convert
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedModel

from family import TEXT, Family

GROUP_SIZE, BITS = 32, 4


def write_text_files(folder: Path, family: Family) -> None:
    """Writes the settings, the template, and a tokenizer with a token for each byte."""
    letters, special = sorted(pre_tokenizers.ByteLevel.alphabet()), family.special_tokens
    pieces = special + letters if family.special_tokens_first else letters + special
    pieces += [f"<unused{i}>" for i in range(TEXT["vocab_size"] - len(pieces))]
    tokenizer = Tokenizer(models.BPE({piece: i for i, piece in enumerate(pieces)}, []))
    tokenizer.add_special_tokens(special)
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    files = family.files | {
        "config.json": family.config
        | {"architectures": [family.model + "ForConditionalGeneration"], "dtype": "bfloat16"},
        "tokenizer_config.json": family.token_names
        | {"tokenizer_class": "PreTrainedTokenizerFast", "processor_class": family.processor},
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content, indent=1))
    if family.template:
        (folder / "chat_template.jinja").write_text(family.template)


def draw(name: str, tensor: torch.Tensor, family: Family) -> torch.Tensor:
    """Random values under which a wrong detail shows in the logits."""
    noise = torch.randn(tensor.shape)
    if name.endswith(("_min", "_max")):
        # Bounds that do clip.
        return (1.5 + noise.abs()) * (1 if name.endswith("_max") else -1)
    if name.endswith(("A_log", "dt_bias")):
        # Recurrent states that remember.
        return noise * 0.5 - 2
    if name.endswith("bias"):
        return noise * 0.1
    if name.endswith(("layer_scalar", "std_scale")):
        return 1 + noise * 0.1
    if tensor.ndim == 1:
        # In these steps 1 + weight is exact in bf16.
        return torch.round(noise * 8) / 64 + mean_of_norm(name, family)
    if "pos" in "".join(name.split(".")[-2:]) and "post" not in name:
        return noise * 0.5
    inputs = tensor.shape[-1] if ".experts." in name else tensor[0].numel()
    return noise * (0.15 if "embed_tokens" in name else 1.2 / inputs**0.5)


def mean_of_norm(name: str, family: Family) -> float:
    # These norms add one to their weights.
    if family.model == "Gemma3" and "vision_tower" not in name:
        return 0
    if family.model == "Qwen3_5" and "language_model" in name and "linear_attn" not in name:
        return 0
    # Gemma 4 does not scale its attention scores.
    if family.model.startswith("Gemma4") and name.endswith(("q_norm.weight", "k_norm.weight")):
        return 0.5
    return 1


def published_name(name: str, family: Family) -> str:
    """Gemma 3 and Mistral Small 3 were published with the names of transformers 4.50."""
    if family.model not in ("Gemma3", "Mistral3"):
        return name
    if name.startswith("language_model.") and not name.startswith(("language_model.model.", "language_model.lm_head.")):
        return name.replace(".", ".model.", 1)
    if family.model == "Gemma3" and "vision_model" not in name:
        return name.replace("vision_tower.", "vision_tower.vision_model.")
    return name


def published_tensor(name: str, tensor: torch.Tensor) -> torch.Tensor:
    """Qwen3-VL's experts were published as [experts, inputs, outputs]."""
    return tensor.transpose(1, 2).contiguous() if ".experts." in name else tensor


def write_weights(folder: Path, family: Family) -> PreTrainedModel:
    """Returns the model as transformers loads it from the folder, in f32."""
    model_class = getattr(transformers, family.model + "ForConditionalGeneration")
    model = model_class(transformers.AutoConfig.from_pretrained(folder))
    model.load_state_dict({name: draw(name, tensor, family) for name, tensor in model.state_dict().items()})
    model.to(torch.bfloat16).save_pretrained(folder / "saved")
    saved = load_file(folder / "saved/model.safetensors")
    shutil.rmtree(folder / "saved")
    weights = {published_name(name, family): published_tensor(name, tensor) for name, tensor in saved.items()}
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    model, info = model_class.from_pretrained(
        folder, dtype=torch.float32, attn_implementation="eager", output_loading_info=True
    )
    assert not info["missing_keys"] and not info["unexpected_keys"], info
    return model.eval()


def convert_to_mlx(folder: Path, target: Path, model: PreTrainedModel) -> None:
    """Converts with mlx-vlm, and gives `model` the weights that the 4 bits stand for."""
    with contextlib.redirect_stdout(io.StringIO()):
        convert(str(folder), str(target), quantize=True, q_group_size=GROUP_SIZE, q_bits=BITS)
    (target / "README.md").unlink(missing_ok=True)
    stored, weights = mx.load(str(target / "model.safetensors")), model.state_dict()
    for layer in [name.removesuffix(".scales") for name in stored if name.endswith(".scales")]:
        scales, biases = (stored[layer + part].astype(mx.float32) for part in (".scales", ".biases"))
        weight = mx.dequantize(stored[layer + ".weight"], scales, biases, group_size=GROUP_SIZE, bits=BITS)
        name = layer.replace("language_model.model.", "model.language_model.").replace(
            "language_model.lm_head", "lm_head"
        )
        weights[name + ".weight"].copy_(torch.tensor(np.array(weight)))
