"""Modelled times of jobs and bursts, in Pomona and in mlx-lm's `BatchGenerator`, both with their defaults."""

import json
import random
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
GREEDY = {"temperature": 0}


@dataclass(frozen=True)
class Load:
    bodies: Callable[[], list[Json]]
    # The least share of mlx-lm's throughput.
    min_ratio: float
    # Tokens of a system message, which mlx-lm's server prefills once.
    fixed_tokens: int = 0


def job(fields: Json, *, fixed_tokens: int = 0, scatters: bool = True) -> list[Json]:
    prompts, lengths = Prompts(), random.Random(1)

    def around(mean: int) -> int:
        return lengths.randint(mean // 5, mean * 9 // 5) if scatters else mean

    lines = [prompts.line(0, around(OWN_TOKENS), around(ANSWER_TOKENS)) | fields for _ in range(LINES)]
    system = [{"role": "system", "content": "i" * fixed_tokens}] if fixed_tokens else []
    return [line | {"messages": system + line["messages"]} for line in lines]


def burst() -> list[Json]:
    prompts = Prompts()
    return [prompts.completion(1024, 128) for _ in range(8)]


LOADS = {
    "job": Load(lambda: job({}), 1),
    "job at temperature 0": Load(lambda: job(GREEDY), 1),
    "job of equal lengths at temperature 0": Load(lambda: job(GREEDY, scatters=False), 0.97),
    "job with fixed text": Load(lambda: job({}, fixed_tokens=FIXED_TOKENS), 1, FIXED_TOKENS + len("<system>") + 1),
    "job with a schema": Load(lambda: job(WITH_SCHEMA), 1),
    "burst": Load(burst, 1 / 1.2),
}


@dataclass(frozen=True)
class BatchComparison:
    seconds: float
    peer_seconds: float
    prefilled_tokens: int
    peer_prefilled_tokens: int

    @property
    def ratio(self) -> float:
        return self.peer_seconds / self.seconds

    def cells(self) -> Row:
        tokens = (f"{count:,}" for count in (self.prefilled_tokens, self.peer_prefilled_tokens))
        return [f"{self.seconds:.1f}", f"{self.peer_seconds:.1f}", f"{self.ratio:.2f}", *tokens]


def compare(product: Product, title: str, mac: Mac, load: Load) -> BatchComparison:
    bodies = load.bodies()
    with crowd.serving(product, title, mac) as node:
        served = crowd.serve(node, bodies)

    requests = {
        "prompts": [accounting["prompt_tokens"] - load.fixed_tokens for accounting in served.accountings],
        "answers": [body["max_tokens"] for body in bodies],
        "fixed_tokens": load.fixed_tokens,
        "is_greedy": bodies[0].get("temperature") == 0,
    }
    (start, end), log = run_peer(product, mac, "batch_peer.py", [title, json.dumps(requests)])

    prefilled_tokens = served.total("prompt_tokens") - served.total("cached_tokens")
    peer_tokens = load.fixed_tokens + sum(requests["prompts"])
    return BatchComparison(seconds(served.evaluations), seconds(log[start:end]), prefilled_tokens, peer_tokens)
