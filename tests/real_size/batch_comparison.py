"""Modelled times of jobs and bursts, in Pomona and in mlx-lm's `BatchGenerator`, both with their defaults."""

from collections.abc import Callable
from dataclasses import dataclass

import crowd
from comparison import run_peer
from crowd import Prompts
from manual import Row
from node import Json, Product
from simulator import Mac, seconds

LINES = 48
OWN_TOKENS = 200
FIXED_TOKENS = 200
ANSWER_TOKENS = 250
# All logits are zero, so only a least length keeps an answer from ending early.
SCHEMA = {
    "type": "object",
    "properties": {"summary": {"type": "string", "minLength": 2 * ANSWER_TOKENS, "description": "d" * 100}},
    "required": ["summary"],
    "additionalProperties": False,
}
WITH_SCHEMA = {"response_format": {"type": "json_schema", "json_schema": {"name": "summary", "schema": SCHEMA}}}


@dataclass(frozen=True)
class Load:
    requests: int
    request: Callable[[Prompts], Json]
    # The least share of mlx-lm's throughput.
    min_ratio: float


LOADS = {
    "job": Load(LINES, lambda prompts: prompts.line(0, OWN_TOKENS, ANSWER_TOKENS), 1),
    "job with fixed text": Load(LINES, lambda prompts: prompts.line(FIXED_TOKENS, OWN_TOKENS, ANSWER_TOKENS), 1),
    "job with a schema": Load(LINES, lambda prompts: prompts.line(0, OWN_TOKENS, ANSWER_TOKENS) | WITH_SCHEMA, 1),
    "burst": Load(8, lambda prompts: prompts.completion(1024, 128), 1 / 1.2),
}


@dataclass(frozen=True)
class BatchComparison:
    seconds: float
    peer_seconds: float
    prompt_tokens: int
    prefilled_tokens: int

    @property
    def ratio(self) -> float:
        return self.peer_seconds / self.seconds

    def cells(self) -> Row:
        tokens = (f"{count:,}" for count in (self.prefilled_tokens, self.prompt_tokens))
        return [f"{self.seconds:.1f}", f"{self.peer_seconds:.1f}", f"{self.ratio:.2f}", *tokens]


def compare(product: Product, title: str, mac: Mac, load: Load) -> BatchComparison:
    prompts = Prompts()
    bodies = [load.request(prompts) for _ in range(load.requests)]
    with crowd.serving(product, title, mac) as node:
        served = crowd.serve(node, bodies)

    prompt_tokens = served.total("prompt_tokens")
    sizes = (load.requests, prompt_tokens // load.requests, bodies[0]["max_tokens"])
    (start, end), log = run_peer(product, mac, "batch_peer.py", [title, *map(str, sizes)])
    prefilled_tokens = prompt_tokens - served.total("cached_tokens")
    return BatchComparison(seconds(served.evaluations), seconds(log[start:end]), prompt_tokens, prefilled_tokens)
