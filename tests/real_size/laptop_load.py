"""Measures an editor's completions beside four agents on a laptop, with and without a rack. Times are real."""

import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from fleet import M4, Machine, minis, part_of_9b, started, unpaced, work_s
from fleet_loads import CHAT, letters
from laptop_idle import ROUNDS, Rounds, by_figure
from node import MODEL, Json, Node, Product
from recovery import PACE, event_times
from simulator import Mac
from team_day import (
    ANSWER_TOKENS,
    COMPLETION_PROMPT_TOKENS,
    COMPLETION_TOKENS,
    TURN_TOKENS,
)
from throughput import Figures

AGENTS, CONTEXT_TOKENS = 4, 13_000
LAPTOP = Mac(M4.chip, 24)
# Assumed watts of that laptop, with an idle and a busy GPU.
IDLE_WATTS, BUSY_WATTS = 5, 25
TYPING_PAUSE_S = 1
IDLE_COMPLETIONS = 5
# The agents have found their machines by then.
SETTLE_S = 20
WINDOW_S = 40


def completion_s(laptop: Node) -> float:
    """Returns the time until the whole completion has arrived, after the pause that follows it."""
    messages = [{"role": "user", "content": letters(COMPLETION_PROMPT_TOKENS)}]
    body = {"model": MODEL, "messages": messages, "max_tokens": COMPLETION_TOKENS, "stream": True, "service_tier": "priority"}
    began = time.monotonic()
    with laptop.open(CHAT, body, laptop.node_port) as response:
        seconds = max(event_times(response)) - began

    time.sleep(TYPING_PAUSE_S)
    return seconds


class Agent:
    """A conversation at the laptop's own endpoint."""

    def __init__(self, laptop: Node) -> None:
        self._laptop = laptop
        self._messages: list[Json] = [{"role": "system", "content": letters(CONTEXT_TOKENS)}]
        self.turns = 0
        self.turn()

    def turn(self) -> None:
        self._messages.append({"role": "user", "content": letters(TURN_TOKENS)})
        body = {"model": MODEL, "messages": self._messages, "max_tokens": ANSWER_TOKENS, "seed": 0}
        answer = self._laptop.request(CHAT, body, self._laptop.node_port)
        self._messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"]})
        self.turns += 1

    def work(self, has_ended: threading.Event) -> None:
        while not has_ended.is_set():
            self.turn()


def heat(laptop: Node, has_ended: threading.Event) -> None:
    """Has the laptop's power follow its GPU's work."""
    while not has_ended.wait(1):
        now = time.monotonic()
        laptop.sense(power_watts=IDLE_WATTS + (BUSY_WATTS - IDLE_WATTS) * min(1.0, work_s(laptop, now - 1, now)))


def typing(laptop: Node, agents: list[Agent]) -> Figures:
    began, turns = time.monotonic(), sum(agent.turns for agent in agents)
    completions = []
    while time.monotonic() - began < WINDOW_S:
        completions.append(completion_s(laptop))

    ended = time.monotonic()
    return {
        "completion, s": statistics.median(completions),
        "completions": len(completions),
        "GPU busy": work_s(laptop, began, ended) / (ended - began),
        "agents' turns/min": (sum(agent.turns for agent in agents) - turns) * 60 / (ended - began),
    }


def beside_agents(product: Product, rack: int) -> Figures:
    machines = [*minis(rack, 0, part_of_9b()), Machine("laptop", LAPTOP, {MODEL: part_of_9b()})]
    with started(product, machines, PACE) as fleet, ThreadPoolExecutor(AGENTS + 1) as pool:
        laptop, has_ended = list(fleet.nodes.values())[-1], threading.Event()
        laptop.sense(power_watts=IDLE_WATTS)
        with unpaced(laptop):
            agents = [Agent(laptop) for _ in range(AGENTS)]
        idle_s = statistics.median(completion_s(laptop) for _ in range(IDLE_COMPLETIONS))

        running = [pool.submit(heat, laptop, has_ended), *(pool.submit(agent.work, has_ended) for agent in agents)]
        try:
            time.sleep(SETTLE_S)
            figures = typing(laptop, agents)
        finally:
            has_ended.set()

        for task in running:
            task.result()
        return figures | {"completion without agents, s": idle_s}


def cases(product: Product) -> dict[str, Callable[[], Rounds]]:
    def rounds(rack: int) -> Rounds:
        return by_figure([beside_agents(product, rack) for _ in range(ROUNDS)])

    return {"agents without a rack": lambda: rounds(0), "agents with a rack": lambda: rounds(2)}
