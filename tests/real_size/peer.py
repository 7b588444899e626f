"""Runs mlx-lm's generation on the simulated device. `comparison.py` starts it with the device preloaded.

The arguments are a model of `shapes.toml`, a context, the tokens of a turn, and those of an answer. It prints a list of
JSON: the lines of the device's log before the turn, after it, and at each token of the answer.
"""

import importlib
import json
import os
import sys
from pathlib import Path

import mlx.core as mx
from mlx import nn
from mlx_lm.generate import generate_step
from mlx_lm.models.cache import make_prompt_cache
from mlx_lm.sample_utils import make_logits_processors, make_sampler
from mlx_lm.tuner.utils import linear_to_lora_layers

import models

# The default of mlx-lm's commands and of its server.
CHUNK_TOKENS = 2048
MODULES = {"bailing_hybrid": "bailing_moe_v3"}


def build(config: models.Config, *, has_adapter: bool = False) -> nn.Module:
    family = importlib.import_module(f"mlx_lm.models.{MODULES.get(config['model_type'], config['model_type'])}")
    model = family.Model(family.ModelArgs.from_dict(config))
    model.set_dtype(mx.bfloat16)
    nn.quantize(model, **config["quantization"])
    if has_adapter:
        linear_to_lora_layers(model, models.ADAPTED_LAYERS, {"rank": models.ADAPTER_RANK, "scale": 20.0, "dropout": 0.0})
    model.eval()
    mx.eval(model.parameters())
    return model


def logged_lines() -> int:
    """Counts evaluations only, and no change of the wired limit."""
    return Path(os.environ["NULL_METAL_LOG"]).read_bytes().count(b'{"waits"')


def sampling_of(published: models.Model) -> dict[str, object]:
    # Without values of its own, a model gets Pomona's temperature of 1 here too.
    cut_offs = dict(published.sampling)
    temperature, penalty = cut_offs.pop("temperature", 1.0), cut_offs.pop("repetition_penalty", None)
    return {
        "sampler": make_sampler(temperature, **cut_offs),
        # mlx-lm's penalty covers the last 20 tokens, and Pomona's the whole text.
        "logits_processors": make_logits_processors(repetition_penalty=penalty),
    }


def main(title: str, context: int, turn: int, answer: int) -> None:
    # mlx-lm takes its Metal kernels only on a GPU.
    mx.default_device = lambda: mx.gpu
    published = models.named(title)
    model = build(published.config, has_adapter=published.adapter is not None)

    cache = make_prompt_cache(model)
    for done in range(0, context, CHUNK_TOKENS):
        model(mx.array([[1] * min(CHUNK_TOKENS, context - done)]), cache=cache)
        mx.eval([layer.state for layer in cache])

    marks = []

    def mark_prefill(done: int, _total: int) -> None:
        if done in (0, turn):
            marks.append(logged_lines())

    # The last token of a prompt runs as a decode step.
    tokens = generate_step(
        mx.array([1] * (turn + 1)),
        model,
        max_tokens=answer,
        prompt_cache=cache,
        prefill_step_size=CHUNK_TOKENS,
        prompt_progress_callback=mark_prefill,
        **sampling_of(published),
    )
    for _ in tokens:
        marks.append(logged_lines())
    print(json.dumps(marks))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
