"""Runs mlx-lm's `BatchGenerator` with its defaults on the simulated device, as `peer.py` runs a single answer.

The arguments are a model of `shapes.toml`, and the other parameters of `main` as a JSON object. It prints a list of
JSON: the lines of the device's log before the first request and after the last.
"""

import copy
import json
import sys

import mlx.core as mx
from mlx_lm.generate import BatchGenerator
from mlx_lm.models.cache import make_prompt_cache
from mlx_lm.sample_utils import make_sampler

import models
from peer import build, logged_lines, sampling_of


def main(title: str, *, prompts: list[int], answers: list[int], fixed_tokens: int, is_greedy: bool) -> None:
    """Takes the tokens of each prompt after the fixed text, and of each answer."""
    # mlx-lm takes its Metal kernels only on a GPU.
    mx.default_device = lambda: mx.gpu
    published = models.named(title)
    model = build(published.config)
    sampling = sampling_of(published) | ({"sampler": make_sampler(0)} if is_greedy else {})
    generator = BatchGenerator(model, **sampling)

    start = logged_lines()
    caches = None
    if fixed_tokens:
        cache = make_prompt_cache(model)
        model(mx.array([[1] * fixed_tokens]), cache=cache)
        mx.eval([layer.state for layer in cache])
        caches = [copy.deepcopy(cache) for _ in prompts]

    generator.insert([[1] * length for length in prompts], answers, caches)
    tokens = 0
    while responses := generator.next_generated():
        tokens += len(responses)

    assert tokens == sum(answers), f"mlx-lm made {tokens} tokens"
    print(json.dumps([start, logged_lines()]))


if __name__ == "__main__":
    main(sys.argv[1], **json.loads(sys.argv[2]))
