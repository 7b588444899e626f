"""Launches and modelled speeds of an agent's turn, in Pomona and in mlx-lm."""

import importlib.util
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import models
from agent import MEASURED_TURN_TOKENS, prefill_turn
from manual import Row
from node import PATIENCE_S, WITHOUT_DISK_CACHE, Node, Product, new_node
from simulator import Device, Evaluation, Mac, launches, median_chunk, seconds

MAC = Mac("M4 Pro", 32)
PEER_CHUNK_TOKENS = 2048
DECODE_STEPS = 32


@dataclass(frozen=True)
class Side:
    prefill: list[Evaluation]
    step_launches: float
    step_s: float

    @property
    def prefill_speed(self) -> float:
        return MEASURED_TURN_TOKENS / seconds(self.prefill)


@dataclass(frozen=True)
class Comparison:
    title: str
    ours: Side
    peer: Side

    @property
    def prefill_ratio(self) -> float:
        return self.ours.prefill_speed / self.peer.prefill_speed

    @property
    def decode_ratio(self) -> float:
        return self.peer.step_s / self.ours.step_s

    def counts(self) -> Row:
        experts = models.SHAPES[self.title].get("num_experts_per_tok")
        return [
            f"{median_chunk(self.ours.prefill, experts):,}" if experts else "–",
            *(f"{launches(side.prefill):,}" for side in (self.ours, self.peer)),
            *(f"{side.step_launches:,.0f}" for side in (self.ours, self.peer)),
        ]

    def speeds(self) -> Row:
        return [
            *(f"{side.prefill_speed:,.0f}" for side in (self.ours, self.peer)),
            f"{self.prefill_ratio:.2f}",
            *(f"{1 / side.step_s:.1f}" for side in (self.ours, self.peer)),
            f"{self.decode_ratio:.2f}",
        ]


def compare(product: Product, title: str, context: int) -> Comparison:
    return Comparison(title, pomona(product, title, context), mlx_lm(product, title, context))


def pomona(product: Product, title: str, context: int) -> Side:
    # The device accepts every draft, and its trials cannot tell how fast a kernel of ours is.
    with new_node(product, MAC, POMONA_SPECULATION="false", POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(title))
        history = [1] * context
        node.complete(history)
        prefill = prefill_turn(node, history)
        # The difference leaves out what an answer's start and end cost.
        short, long = (answer(node, history, tokens) for tokens in (8, 8 + DECODE_STEPS))
    return Side(
        prefill, (launches(long) - launches(short)) / DECODE_STEPS, (seconds(long) - seconds(short)) / DECODE_STEPS
    )


def answer(node: Node, history: list[int], tokens: int) -> list[Evaluation]:
    history += [0, 1]
    node.complete(history, tokens)
    history += [0] * (tokens - 1)
    return node.device.take_evaluations()


def mlx_lm(product: Product, title: str, context: int) -> Side:
    core = importlib.util.find_spec("mlx.core")
    assert core and core.origin, "the comparison needs the packages of xtask/mlx/oracle.txt"
    # Python loads MLX too late for the device's symbols, and keeps them private.
    preloads = f"{product.libraries.device} {Path(core.origin).parent / 'lib/libmlx.so'}"
    with tempfile.TemporaryDirectory(prefix="real-size-") as folder:
        device = Device(MAC, Path(folder))
        subprocess.run(
            [sys.executable, "-B", Path(__file__).with_name("peer.py"), title, str(context), str(MEASURED_TURN_TOKENS)],
            env=os.environ | device.variables | {"LD_PRELOAD": preloads},
            timeout=PATIENCE_S,
            check=True,
        )
        *prefill, _, step = device.take_evaluations()
    return Side(prefill[-MEASURED_TURN_TOKENS // PEER_CHUNK_TOKENS :], step.launches, step.seconds)
