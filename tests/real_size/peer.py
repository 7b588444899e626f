"""Runs mlx-lm on the simulated device. `comparison.py` starts it with the device preloaded, and reads the log.

The arguments are a model of `shapes.toml`, a context and the tokens of a turn. The log ends with an evaluation for
each chunk of the turn, and two decode steps.
"""

import importlib
import sys

import mlx.core as mx
from mlx import nn
from mlx_lm.models.cache import make_prompt_cache

import models

# The default of mlx-lm's generation and of its server.
CHUNK_TOKENS = 2048
MODULES = {"bailing_hybrid": "bailing_moe_v3"}


def build(title: str) -> nn.Module:
    config = models.named(title).config
    family = importlib.import_module(f"mlx_lm.models.{MODULES.get(config['model_type'], config['model_type'])}")
    model = family.Model(family.ModelArgs.from_dict(config))
    model.set_dtype(mx.bfloat16)
    nn.quantize(model, **config["quantization"])
    model.eval()
    mx.eval(model.parameters())
    return model


def main(title: str, context: int, turn: int) -> None:
    # mlx-lm takes its Metal kernels only on a GPU.
    mx.default_device = lambda: mx.gpu
    model = build(title)
    cache = make_prompt_cache(model)
    for tokens in (context, turn):
        for done in range(0, tokens, CHUNK_TOKENS):
            model(mx.array([[1] * min(CHUNK_TOKENS, tokens - done)]), cache=cache)
            mx.eval([layer.state for layer in cache])
    # The first step grows the cache.
    for _ in range(2):
        mx.eval(model(mx.array([[1]]), cache=cache), [layer.state for layer in cache])


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
