"""Measures how agents and jobs share the Macs of a cluster. The model is whole, and times are modelled."""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import models
from fleet import M4, REPORTS_S, Fleet, Machine, minis, started, stored
from fleet_loads import CHAT, as_job, chats, letters, submit
from node import MODEL, Json, Product
from shared_clock import SharedClock, on_one_clock
from shared_gpu import SPEED, answer, tokens_per_s, whole
from team_day import JobReading
from throughput import Figures

# The means of a usual agent's turn. Its lengths scatter from a fifth to nine fifths of them.
NEW_TOKENS, ANSWER_TOKENS, TOOLS_S = 500, 200, 4
FIRST_CONTEXT_TOKENS = 1500
ARRIVAL_INTERVAL_S = 5
SETTLE_S = 15
WINDOW_S = 70
COLD_TOKENS = 13_000
# The stages' KV travels in real time.
STAGES_SPEED = 0.7
ECHO_NODES = 30
ECHO_WINDOW_S = 15


@dataclass(frozen=True)
class Turn:
    ended: float
    seconds: float
    # Its time on an idle mini.
    alone_s: float


class Agents:
    """Conversations at the cluster's endpoint, which grow with each turn."""

    def __init__(self, fleet: Fleet, clock: SharedClock, idle: Json) -> None:
        self._node, self._clock, self._idle = fleet.first, clock, idle
        self._pool = ThreadPoolExecutor(8)
        self._has_ended = threading.Event()
        self._turns: list[Turn] = []
        self._checks: list[Callable[[], bool]] = []

    def grow_to(self, count: int) -> None:
        for seed in range(len(self._checks), count):
            self._checks.append(self._pool.submit(self._work, seed).running)
            self._clock.pause(ARRIVAL_INTERVAL_S)

    def slowdown_since(self, began: float) -> float:
        """Returns the time of the turns that have ended since then, over their time alone."""
        self.check()
        turns = [turn for turn in self._turns if turn.ended > began]
        return sum(turn.seconds for turn in turns) / sum(turn.alone_s for turn in turns)

    def check(self) -> None:
        assert all(is_running() for is_running in self._checks), "an agent's request has failed"

    def stop(self) -> None:
        """Their last requests end with the cluster."""
        self._has_ended.set()
        self._pool.shutdown(wait=False)

    def _work(self, seed: int) -> None:
        lengths = random.Random(seed)
        messages = [{"role": "system", "content": letters(FIRST_CONTEXT_TOKENS)}]
        while not self._has_ended.is_set():
            new, written, tools_s = (lengths.uniform(0.2, 1.8) * mean for mean in (NEW_TOKENS, ANSWER_TOKENS, TOOLS_S))
            messages.append({"role": "user", "content": letters(int(new))})

            began = self._clock.now
            reply = self._node.request(CHAT, {"model": MODEL, "messages": messages, "max_tokens": int(written), "seed": 0})
            unread = new + FIRST_CONTEXT_TOKENS * (len(messages) == 2)
            alone_s = unread * self._idle["prefill_ms"] / 1000 / self._idle["prompt_tokens"] + written / tokens_per_s(self._idle)
            self._turns.append(Turn(self._clock.now, self._clock.now - began, alone_s))

            messages.append({"role": "assistant", "content": reply["choices"][0]["message"]["content"]})
            self._clock.pause(tools_s)


@contextlib.contextmanager
def four_minis(product: Product, rented: int = 0) -> Iterator[tuple[Fleet, SharedClock, Agents]]:
    """Each engine has served a request, as on any earlier day, and so knows its speed."""
    with on_one_clock(product, minis(4 - rented, rented, stored(whole("Qwen3.5-9B")))) as (fleet, clock):
        ids = fleet.node_ids()
        for name in fleet.nodes:
            fleet.first.headers = {"x-pomona-nodes": ids[name]}
            idle = answer(fleet.first, 2000, 40)
        fleet.first.headers = {}
        time.sleep(2 * REPORTS_S)

        clock.speed = SPEED
        agents = Agents(fleet, clock, idle)
        try:
            yield fleet, clock, agents
        finally:
            agents.stop()


def job_beside_agent(product: Product) -> Figures:
    with four_minis(product) as (fleet, clock, agents):
        idle_s = clock.time_of(lambda: as_job(fleet, chats(120, 200, 250)))

        agents.grow_to(1)
        beside_s = clock.time_of(lambda: as_job(fleet, chats(120, 200, 250)))
        agents.check()
        return {"idle, s": idle_s, "beside, s": beside_s}


def eight_agents(product: Product, rented: int) -> Figures:
    with four_minis(product, rented) as (_, clock, agents):
        agents.grow_to(8)
        clock.pause(2 * SETTLE_S)

        began = clock.now
        clock.pause(WINDOW_S)
        return {"turn over alone": agents.slowdown_since(began)}


def cold_prompt(product: Product) -> Figures:
    with four_minis(product) as (fleet, clock, _):

        def first_token_s() -> float:
            clock.speed = STAGES_SPEED
            return clock.time_of(lambda: answer(fleet.first, COLD_TOKENS, 1))

        idle_s = first_token_s()

        clock.speed = SPEED
        submit(fleet.first, chats(1500, 200, 250))
        clock.pause(SETTLE_S)
        assert all(replica["running"] for replica in fleet.json("ps") if replica["model"] == MODEL), "a Mac has no lines"
        return {"idle, s": idle_s, "beside, s": first_token_s()}


def peak(product: Product) -> Figures:
    """More and more agents join a long job."""
    figures = {}
    with four_minis(product) as (fleet, clock, agents):
        submit(fleet.first, chats(5000, 200, 250))
        # The first lines only read their prompts.
        clock.pause(2 * SETTLE_S)

        for count in (0, 1, 2, 4, 8):
            agents.grow_to(count)
            clock.pause(SETTLE_S)
            began, before = clock.now, JobReading.latest(fleet.first).tokens
            clock.pause(WINDOW_S if count else WINDOW_S / 2)

            figures[f"{count}: job, tok/s"] = (JobReading.latest(fleet.first).tokens - before) / (clock.now - began)
            if count:
                figures[f"{count}: turn over alone"] = agents.slowdown_since(began)
    return figures


def lines_in_flight(product: Product) -> Figures:
    """The echo engine computes nothing, and takes 10 s for a line."""
    machine = Machine("rack", M4, {MODEL: stored(models.tiny())}, {"POMONA_ENGINE": "echo:200"})
    with started(product, [machine] * ECHO_NODES, 1) as fleet:
        submit(fleet.first, [line | {"max_tokens": 50} for line in chats(10_000, 250, 50)])

        most, began = 0, time.monotonic()
        while time.monotonic() - began < ECHO_WINDOW_S:
            time.sleep(1)
            most = max(most, sum(replica["running"] + replica["waiting"] for replica in fleet.json("ps")))
        return {"lines": most}


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    return {
        "job beside an agent": lambda: job_beside_agent(product),
        "agents on 4": lambda: eight_agents(product, 0),
        "agents on 1+3": lambda: eight_agents(product, 3),
        "cold prompt": lambda: cold_prompt(product),
        "peak": lambda: peak(product),
        "30 echo nodes": lambda: lines_in_flight(product),
    }
