"""Runs mlx-lm's server with its defaults on the simulated device. `prefills.py` starts it with the device preloaded.

The arguments are a model of `shapes.toml`, and then the server's own. Its `--model` needs only a tokenizer.
"""

import sys
from pathlib import Path

import mlx.core as mx
from mlx_lm import server
from mlx_lm.utils import load_tokenizer

import models
from peer import build


def main(title: str) -> None:
    config = models.named(title).config

    def load(folder: str, **_options: object) -> tuple[object, object, models.Config]:
        return build(config), load_tokenizer(Path(folder)), config

    # mlx-lm takes its Metal kernels only on a GPU.
    mx.default_device = lambda: mx.gpu
    real_stream = mx.default_stream
    mx.default_stream = lambda _device: real_stream(mx.cpu)
    server.load = load
    server.maybe_set_recommended_wired_limit = lambda: None
    server.get_system_fingerprint = lambda: "simulated"
    server.main()


if __name__ == "__main__":
    main(sys.argv.pop(1))
