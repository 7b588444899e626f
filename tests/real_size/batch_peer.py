"""Runs mlx-lm's `BatchGenerator` with its defaults on the simulated device, as `peer.py` runs a single answer.

The arguments are a model of `shapes.toml`, the number of requests, and the tokens of each prompt and each answer. It
prints a list of JSON: the lines of the device's log before the first request and after the last.
"""

import json
import sys

import mlx.core as mx
from mlx_lm.generate import BatchGenerator

import models
from peer import build, logged_lines, sampling_of


def main(title: str, requests: int, prompt: int, answer: int) -> None:
    # mlx-lm takes its Metal kernels only on a GPU.
    mx.default_device = lambda: mx.gpu
    published = models.named(title)
    generator = BatchGenerator(build(published.config), max_tokens=answer, **sampling_of(published))

    start = logged_lines()
    generator.insert([[1] * prompt] * requests)
    tokens = 0
    while responses := generator.next_generated():
        tokens += len(responses)

    assert tokens == requests * answer, f"mlx-lm made {tokens} tokens"
    print(json.dumps([start, logged_lines()]))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
