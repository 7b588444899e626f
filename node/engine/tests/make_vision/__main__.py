"""Makes tiny random models that see, in the published layouts, with what transformers computes for two pictures.

usage: python -B node/engine/tests/make_vision node/engine/tests/vision [NAME...]
Needs transformers 5.27.1, torch 2.13, torchvision 0.28, Pillow 12.3, mlx and mlx-cpu 0.32.2, and mlx-vlm 0.8.6.

NAME       as its makers publish it, in bf16
NAME_mlx   as mlx-community does: mlx-vlm's conversion, with the text in 4 bits and the tower in bf16

In each, beside the model:
a.png, b.png     the pictures as sent
?.resized.png    as the tower sees them
?.global.png     SmolVLM's global tile
golden.json      for each case: messages, rendered (the template's text), prompt (tokens), positions (M-RoPE only),
                 logits after the prompt, greedy tokens, and last_logits before the last of them
golden.tensors   safetensors: ?.features, and ?.deepstack.N of Qwen3-VL, with a row for each image token
bf16_error.json  how far transformers' own logits in bf16 are from those in f32

The numbers are computed in f32 without a cache, for NAME_mlx on the dequantised weights.
"""

import shutil
import sys
from pathlib import Path

import torch
import transformers

import gemma
import qwen
from family import Family
from goldens import write_goldens
from mistral import mistral3
from model_folder import convert_to_mlx, write_text_files, write_weights
from smolvlm import smolvlm

FAMILIES = {
    "gemma3": gemma.gemma3(seed=0),
    "gemma4": gemma.gemma4(seed=1),
    "gemma4_e2b": gemma.gemma4_e2b(seed=2),
    "gemma4_unified": gemma.gemma4_unified(seed=3),
    "mistral3": mistral3(seed=4),
    "qwen3_5": qwen.qwen3_5(seed=5),
    "qwen3_vl": qwen.qwen3_vl(seed=6),
    "qwen3_vl_moe": qwen.qwen3_vl_moe(seed=7),
    "smolvlm": smolvlm(seed=8),
}


def make(folder: Path, family: Family) -> None:
    converted = folder.with_name(folder.name + "_mlx")
    for old in (folder, converted):
        shutil.rmtree(old, ignore_errors=True)
    folder.mkdir(parents=True)
    torch.manual_seed(family.seed)
    write_text_files(folder, family)
    model = write_weights(folder, family)
    processor = getattr(transformers, family.processor).from_pretrained(folder)
    write_goldens(folder, model, processor, family)
    if family.has_mlx_copy:
        convert_to_mlx(folder, converted, model)
        write_goldens(converted, model, processor, family)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_grad_enabled(False)
    for name in sys.argv[2:] or FAMILIES:
        make(Path(sys.argv[1]) / name, FAMILIES[name])
        print(name, flush=True)
