"""Counts and modelled speeds of an agent's turn, in Pomona and in mlx-lm, with the model's own sampling values."""

import importlib.util
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import models
from agent import MEASURED_TURN_TOKENS, answer, prefill_turn
from manual import Row
from node import PATIENCE_S, WITHOUT_DISK_CACHE, Product, new_node
from simulator import (
    Device,
    Evaluation,
    Mac,
    idle_waits,
    launches,
    median_chunk,
    new_score_bytes,
    preloading,
    seconds,
)

SHORT_ANSWER_TOKENS = 8
DECODE_STEPS = 32


@dataclass(frozen=True)
class Side:
    prefill: list[Evaluation]
    # Two answers that differ by `DECODE_STEPS` tokens. The difference leaves out what an answer's start and end cost.
    short_answer: list[Evaluation]
    long_answer: list[Evaluation]

    def per_step(self, total: Callable[[list[Evaluation]], float]) -> float:
        return (total(self.long_answer) - total(self.short_answer)) / DECODE_STEPS

    @property
    def step_launches(self) -> float:
        return self.per_step(launches)

    @property
    def step_s(self) -> float:
        return self.per_step(seconds)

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
        experts = models.named(self.title).config.get("num_experts_per_tok")
        return [
            f"{median_chunk(self.ours.prefill, experts):,}" if experts else "–",
            *(f"{idle_waits(side.prefill):,}" for side in (self.ours, self.peer)),
            *(f"{max(0.0, side.per_step(idle_waits)):.2f}" for side in (self.ours, self.peer)),
            *(f"{new_score_bytes(side.prefill) / 1e9:.1f}" for side in (self.ours, self.peer)),
        ]

    def speeds(self) -> Row:
        return [
            *(f"{side.prefill_speed:,.0f}" for side in (self.ours, self.peer)),
            f"{self.prefill_ratio:.2f}",
            *(f"{1 / side.step_s:.1f}" for side in (self.ours, self.peer)),
            f"{self.decode_ratio:.2f}",
        ]


def compare(product: Product, title: str, mac: Mac, context: int) -> Comparison:
    return Comparison(title, pomona(product, title, mac, context), mlx_lm(product, title, mac, context))


def pomona(product: Product, title: str, mac: Mac, context: int) -> Side:
    # The device accepts every draft, and its trials cannot tell how fast a kernel of ours is.
    with new_node(product, mac, POMONA_SPECULATION="false", POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(title))
        history = [1] * context
        node.complete(history)
        prefill = prefill_turn(node, history)

        # The prefill's own answer.
        history.append(0)
        short, long = (answer(node, history, SHORT_ANSWER_TOKENS + steps) for steps in (0, DECODE_STEPS))
    return Side(prefill, short, long)


def mlx_lm(product: Product, title: str, mac: Mac, context: int) -> Side:
    sizes = (context, MEASURED_TURN_TOKENS, SHORT_ANSWER_TOKENS + DECODE_STEPS)
    (start, end, *tokens), log = run_peer(product, mac, "peer.py", [title, *map(str, sizes)])
    return Side(log[start:end], log[end : tokens[SHORT_ANSWER_TOKENS - 1]], log[end : tokens[-1]])


def peer_variables(product: Product, device: Device) -> dict[str, str]:
    """The variables that put a Python with MLX on the device."""
    core = importlib.util.find_spec("mlx.core")
    assert core and core.origin, "the comparison needs the packages of xtask/mlx/oracle.txt"
    # Python loads MLX too late for the device's symbols, and keeps them private.
    return device.variables | preloading(product.libraries.device, Path(core.origin).parent / "lib/libmlx.so")


def run_peer(product: Product, mac: Mac, script: str, arguments: list[str]) -> tuple[list[int], list[Evaluation]]:
    """Runs a script of this folder on the device. Returns the positions in the log that it prints, and the log."""
    with tempfile.TemporaryDirectory(prefix="real-size-") as folder:
        device = Device(mac, Path(folder))
        peer = subprocess.run(
            [sys.executable, "-B", Path(__file__).with_name(script), *arguments],
            env=os.environ | peer_variables(product, device),
            stdout=subprocess.PIPE,
            timeout=PATIENCE_S,
            check=True,
        )
        return json.loads(peer.stdout.splitlines()[-1]), device.take_evaluations()
