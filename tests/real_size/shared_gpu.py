"""Measures how one Mac's GPU is shared among people, models and lists. The models are whole, and times are modelled."""

import statistics
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import models
from fleet import M4, Machine, stored
from fleet_loads import CHAT, letters
from node import MODEL, Json, Node, Product
from shared_clock import SharedClock, on_one_clock
from simulator import Mac
from team_day import M4_PRO
from throughput import Figures

OTHER = "other"
EDITOR = {"service_tier": "priority"}
# The list of Roo Code's indexer.
TEXTS, TEXT_TOKENS = 60, 250
SAMPLES = 3
SPEED = 4


def whole(title: str) -> models.Model:
    return models.named(title).without_head()


def answer(node: Node, prompt_tokens: int, answer_tokens: int, port: int | None = None, **fields: str) -> Json:
    """Returns the accounting of a new chat, whose times are the engine's own."""
    messages = [{"role": "user", "content": letters(prompt_tokens)}]
    body = {"model": MODEL, "messages": messages, "max_tokens": answer_tokens, "seed": 0} | fields
    return node.request(CHAT, body, port)["pomona"][-1]


def tokens_per_s(accounting: Json) -> float:
    return (accounting["completion_tokens"] - 1) * 1000 / accounting["decode_ms"]


def first_token_s(accounting: Json) -> float:
    return (accounting["queue_ms"] + accounting["prefill_ms"]) / 1000


def embed(node: Node) -> None:
    node.request("/v1/embeddings", {"model": OTHER, "input": [letters(TEXT_TOKENS) for _ in range(TEXTS)]})


def with_two_models(mac: Mac, title: str, other: models.Model) -> list[Machine]:
    return [Machine("rack", mac, {MODEL: stored(whole(title)), OTHER: stored(other)})]


def list_beside_prompt(product: Product) -> Figures:
    with on_one_clock(product, with_two_models(M4, "Qwen3.5-9B", models.embedder())) as (fleet, clock):
        node = fleet.first
        answer(node, 2000, 20)
        embed(node)

        clock.speed = 2
        idle_s = clock.time_of(lambda: embed(node))

        clock.speed = SPEED
        with ThreadPoolExecutor() as pool:
            pool.submit(answer, node, 20_000, 2)
            clock.pause(8)
            beside_s = clock.time_of(lambda: embed(node))
            node.kill()
        return {"idle, s": idle_s, "beside, s": beside_s}


def people(node: Node, clock: SharedClock) -> Figures:
    """The agent comes first, because an editor changes its steps for a while."""

    def figures(name: str, prompt_tokens: int, **fields: str) -> Figures:
        answers = []
        for _ in range(SAMPLES):
            clock.pause(1)
            answers.append(answer(node, prompt_tokens, 60, None, **fields))
        return {
            f"{name}, tok/s": statistics.median(map(tokens_per_s, answers)),
            f"{name}'s first token, s": statistics.median(map(first_token_s, answers)),
        }

    return figures("agent", 500) | figures("editor", 200, **EDITOR)


def people_beside_lists(product: Product) -> Figures:
    """Two clients send lists without a break, so that the Mac always has one."""
    with on_one_clock(product, with_two_models(M4, "Qwen3.5-9B", models.embedder())) as (fleet, clock):
        node, has_ended = fleet.first, threading.Event()
        answer(node, 2000, 20)
        embed(node)
        idle = people(node, clock)
        node.idle(61)

        def index() -> None:
            while not has_ended.is_set():
                embed(node)

        clock.speed = SPEED
        with ThreadPoolExecutor() as pool:
            indexers = [pool.submit(index) for _ in range(2)]
            try:
                beside = people(node, clock)
            finally:
                has_ended.set()
            for indexer in indexers:
                indexer.result()

    return {f"{name}: {key}": value for name, figures in (("idle", idle), ("beside", beside)) for key, value in figures.items()}


def completion_beside_prompt(product: Product) -> Figures:
    with on_one_clock(product, with_two_models(M4_PRO, "Qwen3.5-27B", models.coder())) as (fleet, clock):
        node = fleet.first
        for model in (MODEL, OTHER):
            answer(node, 2000, 20, model=model)

        def completion_s() -> float:
            clock.pause(1)
            accounting = answer(node, 1000, 32, None, model=OTHER, **EDITOR)
            return first_token_s(accounting) + accounting["decode_ms"] / 1000

        clock.speed = SPEED
        idle_s = statistics.median(completion_s() for _ in range(SAMPLES))
        with ThreadPoolExecutor() as pool:
            prompt = pool.submit(answer, node, 16_000, 2)
            clock.pause(6)
            beside_s = statistics.median(completion_s() for _ in range(SAMPLES))
            assert not prompt.done(), "the agent's prompt has ended too soon"
            node.kill()
        return {"idle, s": idle_s, "beside, s": beside_s}


def two_answers(product: Product) -> Figures:
    """Each model's answer is measured within a longer one of the other model."""
    machines = with_two_models(Mac("M4 Pro", 64), "Qwen3.5-27B", whole("Qwen3.5-35B-A3B"))
    figures = {}
    with on_one_clock(product, machines) as (fleet, clock), ThreadPoolExecutor() as pool:
        node = fleet.first
        for name, model in (("27B", MODEL), ("35B-A3B", OTHER)):
            answer(node, 2000, 20, model=model)
            figures[f"idle: {name}, tok/s"] = tokens_per_s(answer(node, 50, 100, model=model))

        clock.speed = SPEED
        for name, (model, tokens), (rival, rival_tokens) in (
            ("35B-A3B", (OTHER, 100), (MODEL, 200)),
            ("27B", (MODEL, 40), (OTHER, 700)),
        ):
            longer = pool.submit(answer, node, 50, rival_tokens, model=rival)
            clock.pause(1)
            figures[f"beside: {name}, tok/s"] = tokens_per_s(answer(node, 50, tokens, model=model))
            assert not longer.done(), "the longer answer has ended too soon"
            longer.result()
    return figures


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    return {
        "list beside a prompt": lambda: list_beside_prompt(product),
        "people beside lists": lambda: people_beside_lists(product),
        "completion beside a prompt": lambda: completion_beside_prompt(product),
        "two answers": lambda: two_answers(product),
    }
