"""Measures what a job costs the agents and the editor on its Mac, and what they cost the job.

The models are whole, because a slice of a job's step has a fixed time. Speeds and first tokens are the engine's own
modelled times. Pauses are those that the client sees, scaled by the pace.
"""

import itertools
import json
import re
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import models
from fleet import M4, Machine, started, stored, unpaced, work_s
from fleet_loads import CHAT, JOB_POLL_INTERVAL_S, chats, letters, submit
from node import MODEL, Json, Node, Product
from simulator import Mac
from throughput import Figures, in_rounds

M4_PRO = Mac("M4 Pro", 48)
AGENTS = 2
ROUNDS = 3
# A job gets few steps beside people, so its rate needs a longer window.
JOB_WINDOW_ROUNDS = 12
# An agent's turn adds a tool's result, and gets a call.
TURN_TOKENS, ANSWER_TOKENS = 100, 60
COMPLETION_PROMPT_TOKENS, COMPLETION_TOKENS = 200, 8
# The job's own rate is taken between these numbers of finished lines, when its lines no longer run in step.
LINES_BEFORE, LINES_AFTER = 16, 48


@dataclass(frozen=True)
class Answer:
    text: str
    accounting: Json
    # In real seconds.
    longest_pause: float

    @property
    def tokens_per_s(self) -> float:
        return (self.accounting["completion_tokens"] - 1) * 1000 / self.accounting["decode_ms"]

    @property
    def first_token_s(self) -> float:
        return (self.accounting["queue_ms"] + self.accounting["prefill_ms"]) / 1000


def stream(node: Node, messages: list[Json], tokens: int, **fields: str) -> Answer:
    body = {"model": MODEL, "messages": messages, "max_tokens": tokens, "seed": 0, "stream": True}
    with node.open(CHAT, body | {"stream_options": {"include_usage": True}} | fields) as response:
        events = [(time.monotonic(), json.loads(line[6:])) for line in response if line.startswith(b"data: {")]

    deltas = [(at, choice["delta"].get("content")) for at, event in events for choice in event["choices"]]
    pieces = [(at, text) for at, text in deltas if text]
    pauses = [later - earlier for (earlier, _), (later, _) in itertools.pairwise(pieces)]
    return Answer("".join(text for _, text in pieces), events[-1][1]["pomona"][0], max(pauses))


class Agent:
    """A conversation that grows with each turn."""

    def __init__(self, node: Node, context: int) -> None:
        self._node = node
        self._messages = [{"role": "system", "content": letters(context)}]
        self.turn()

    def turn(self) -> Answer:
        self._messages.append({"role": "user", "content": letters(TURN_TOKENS)})
        answer = stream(self._node, self._messages, ANSWER_TOKENS)
        self._messages.append({"role": "assistant", "content": answer.text})
        return answer


@dataclass
class Work:
    turns: list[Answer] = field(default_factory=list)
    completions: list[Answer] = field(default_factory=list)

    def figures(self, pace: float) -> Figures:
        return {
            "decoding, tok/s": statistics.harmonic_mean(turn.tokens_per_s for turn in self.turns),
            "longest pause, s": max(turn.longest_pause for turn in self.turns) * pace,
            "agents' first token, s": statistics.median(turn.first_token_s for turn in self.turns),
            "editor's first token, s": statistics.median(answer.first_token_s for answer in self.completions),
            "cached": cached_share(self.turns),
        }


def work(node: Node, agents: list[Agent], rounds: int) -> Work:
    """The agents and the editor take turns without a break, which leaves a job the least time."""
    done = Work()
    for agent in agents * rounds:
        done.turns.append(agent.turn())
        code = [{"role": "user", "content": letters(COMPLETION_PROMPT_TOKENS)}]
        done.completions.append(stream(node, code, COMPLETION_TOKENS, service_tier="priority"))
    return done


def cached_share(turns: list[Answer]) -> float:
    cached, prompt = (sum(turn.accounting[name] for turn in turns) for name in ("cached_tokens", "prompt_tokens"))
    return cached / prompt


def wait_for_lines(node: Node, job: str, count: int) -> None:
    def are_done() -> bool:
        time.sleep(JOB_POLL_INTERVAL_S)
        return node.request(job)["request_counts"]["completed"] >= count

    node.wait_until(f"the job has finished {count} lines", are_done)


@dataclass(frozen=True)
class JobReading:
    """The tokens that a job has generated, by a node's latest report."""

    tokens: int
    at: float

    @staticmethod
    def latest(node: Node) -> "JobReading":
        with node.open("/metrics") as response:
            counts = re.findall(r'^pomona_tokens_total\{.*"batch".*\} (\d+)$', response.read().decode(), re.MULTILINE)
        return JobReading(sum(map(int, counts)), time.monotonic())

    @staticmethod
    def fresh(node: Node) -> "JobReading":
        """Waits for the next report, since an unpaced device does much in the time between two."""
        known = JobReading.latest(node).tokens
        return node.wait_until("the job advances", lambda: now if (now := JobReading.latest(node)).tokens > known else None)

    def rate_since(self, before: "JobReading", node: Node, pace: float) -> float:
        """Returns tokens for each modelled second."""
        return (self.tokens - before.tokens) / (work_s(node, before.at, self.at) * pace)


def day(product: Product, machine: Machine, context: int, pace: float) -> Figures:
    with started(product, [machine], pace) as fleet:
        node = fleet.first
        with unpaced(node):
            agents = [Agent(node, context) for _ in range(AGENTS)]
        idle = work(node, agents, ROUNDS)

        with unpaced(node):
            job = submit(node, chats(2000, 200, 250))
            wait_for_lines(node, job, LINES_BEFORE)
            before = JobReading.fresh(node)
            wait_for_lines(node, job, LINES_AFTER)
            figures = {"job alone, tok/s": JobReading.fresh(node).rate_since(before, node, pace)}

        # After a round, the reports no longer add tokens from the time in which the job was alone.
        work(node, agents, 1)
        before = JobReading.latest(node)
        beside = work(node, agents, ROUNDS)
        work(node, agents, JOB_WINDOW_ROUNDS - ROUNDS)
        figures["job beside people, tok/s"] = JobReading.latest(node).rate_since(before, node, pace)
        figures["failed lines"] = node.request(job)["request_counts"]["failed"]

    for prefix, done in (("idle", idle), ("beside", beside)):
        figures |= {f"{prefix}: {name}": value for name, value in done.figures(pace).items()}
    return figures


def long_lines(product: Product) -> Figures:
    """A few of these lines fit beside the conversation. The Mac has no disk cache, like every rented one."""
    with started(product, [whole("Qwen3.5-9B", M4)], 1) as fleet, unpaced(fleet.first):
        agent = Agent(fleet.first, 60_000)
        idle = agent.turn()

        fixed, lines = letters(10_000), chats(100, 50, 40)
        for line in lines:
            line["messages"][0]["content"] = fixed + line["messages"][0]["content"]
        wait_for_lines(fleet.first, submit(fleet.first, lines), 10)
        beside = agent.turn()

    return {"idle, s": idle.first_token_s, "beside, s": beside.first_token_s, "cached": cached_share([beside])}


def whole(title: str, mac: Mac, *, has_drafts: bool = False) -> Machine:
    model = models.named(title)
    variables = {"POMONA_SPECULATION": str(has_drafts).lower(), "POMONA_PROBE_INTERVAL_MS": "200"}
    return Machine("rack", mac, {MODEL: stored(model if has_drafts else model.without_head())}, variables)


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    """Each pace leaves the host about twice the time that it needs for a step."""
    return {
        "day of the 9B": lambda: in_rounds(lambda: day(product, whole("Qwen3.5-9B", M4), 13_000, 2)),
        "day of the 9B with drafts": lambda: day(product, whole("Qwen3.5-9B", M4, has_drafts=True), 13_000, 2),
        "day of the 27B": lambda: day(product, whole("Qwen3.5-27B", M4_PRO), 30_000, 2),
        "day of the 35B-A3B": lambda: day(product, whole("Qwen3.5-35B-A3B", M4_PRO), 60_000, 0.5),
        "day with long lines": lambda: long_lines(product),
    }
