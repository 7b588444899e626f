"""Measures what each further Mac adds to a cluster. Times are those of the whole model, as modelled."""

import http.client
import statistics
import time
from collections.abc import Callable

import models
from fleet import (
    LAYER_DIVISOR,
    M4,
    ULTRA,
    Machine,
    Writer,
    minis,
    part_of_9b,
    pull_embedding_gemma,
    started,
    stored,
)
from fleet_loads import as_job, chats, letters, statuses, submit, through_haproxy
from node import MODEL, Json, Product
from simulator import Mac

Figures = dict[str, float]
# Two of EmbeddingGemma's 24 layers.
EMBEDDING_LAYER_DIVISOR = 12
EMBEDDING_ROUNDS = 3
# Real seconds for which a second model's job may spread.
SPREADING_S = 30
# Runs of each case that README quotes.
README_ROUNDS = 3


def in_rounds(case: Callable[[], Figures]) -> Json:
    """Returns the median of each figure, and the rounds themselves. Failures are added up, so that no median hides one."""
    rounds = [case() for _ in range(README_ROUNDS)]

    def combined(name: str) -> float:
        values = [figures[name] for figures in rounds]
        return sum(values) if name.startswith("failed") else statistics.median(values)

    return {name: combined(name) for name in rounds[0]} | {"each round": rounds}


def short_job() -> list[Json]:
    return chats(100, 200, 250)


def short_lines(count: int) -> list[Json]:
    return chats(count, 100, 50)


def compare(product: Product, machines: list[Machine], lines: Callable[[], list[Json]], speedup: float) -> Figures:
    """Runs a job, and then its lines through HAProxy. Modelled time passes `speedup` times as fast as the wall's."""
    with started(product, machines, speedup / LAYER_DIVISOR) as fleet:
        job = as_job(fleet, lines())
        figures = {"job, s": job.seconds * speedup, "busy": job.busy}
        # A single Mac leaves nothing to balance.
        if len(machines) > 1:
            figures["HAProxy, s"] = through_haproxy(fleet, lines()).seconds * speedup
    return figures


def embedding(product: Product, rack: int, rented: int) -> Figures:
    with started(product, minis(rack, rented, pull_embedding_gemma), 1 / EMBEDDING_LAYER_DIVISOR) as fleet:
        seconds = []
        for _ in range(EMBEDDING_ROUNDS):
            began = time.monotonic()
            answer = fleet.first.request("/v1/embeddings", {"model": MODEL, "input": [letters(400) for _ in range(512)]})
            seconds.append(time.monotonic() - began)
            assert len(answer["data"]) == 512
    return {"median, s": statistics.median(seconds)}


def plain_requests(product: Product, rack: int, rented: int) -> Figures:
    """Takes the whole model, because the limit on a request's wait is in the engine's own time."""
    with started(product, minis(rack, rented, stored(models.named("Qwen3.5-9B").without_head())), 2) as fleet:
        seen = statuses(fleet.first.port, chats(64, 200, 250), 64)

    assert set(seen) <= {http.client.OK, http.client.TOO_MANY_REQUESTS}, sorted(set(seen))
    return {"refused": seen.count(http.client.TOO_MANY_REQUESTS)}


def small_model(width: int) -> Writer:
    """A copy fills a sparse file's holes, so copied models are small. `width` tells them apart."""
    return stored(models.of_shape(models.tiny().config | {"intermediate_size": width}))


def second_model(product: Product) -> Figures:
    """Four minis serve one model, and only the first one stores that of a long job."""
    mac, served = Mac("M4 Pro", 48), {MODEL: small_model(128)}
    machines = [Machine("rack", mac, served | {"other": small_model(256)})] + [Machine("rack", mac, served)] * 3

    with started(product, machines, 0.002) as fleet:
        fleet.first.complete([1])
        path = submit(fleet.first, chats(10_000, 20, 20, "other"))
        time.sleep(SPREADING_S)
        return {"Macs at work": len(fleet.first.request(path)["pomona"]["machines"])}


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    """Larger fleets run at a lower speedup, so that two cores keep up with them."""
    model = part_of_9b()
    ultra = [Machine("rack", ULTRA, {MODEL: model})]
    unequal = [*ultra, Machine("rack", M4, {MODEL: model})]
    return {
        "1,000 lines on 1": lambda: in_rounds(lambda: compare(product, minis(1, 0, model), lambda: short_lines(1000), 12)),
        "1,000 lines on 2": lambda: compare(product, minis(2, 0, model), lambda: short_lines(1000), 8),
        "1,000 lines on 4": lambda: compare(product, minis(4, 0, model), lambda: short_lines(1000), 4),
        "1,000 lines on 8": lambda: in_rounds(lambda: compare(product, minis(8, 0, model), lambda: short_lines(1000), 2)),
        "1,000 lines on 1+7": lambda: compare(product, minis(1, 7, model), lambda: short_lines(1000), 2),
        "100 lines on 4": lambda: compare(product, minis(4, 0, model), short_job, 2),
        "100 lines on 1+3": lambda: compare(product, minis(1, 3, model), short_job, 2),
        "100 lines on Ultra": lambda: compare(product, ultra, short_job, 2),
        "100 lines on Ultra+M4": lambda: compare(product, unequal, short_job, 2),
        "2,000 lines on Ultra": lambda: compare(product, ultra, lambda: short_lines(2000), 3),
        "2,000 lines on Ultra+M4": lambda: compare(product, unequal, lambda: short_lines(2000), 3),
        "512 texts on 4": lambda: embedding(product, 4, 0),
        "512 texts on 1+3": lambda: embedding(product, 1, 3),
        "64 requests on 4": lambda: plain_requests(product, 4, 0),
        "64 requests on 1+3": lambda: plain_requests(product, 1, 3),
        "second model": lambda: second_model(product),
    }
