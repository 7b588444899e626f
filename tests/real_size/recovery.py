"""Measures how soon a cluster recovers from a dead Mac, a dead leader and a hot laptop. Times are real."""

import contextlib
import itertools
import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from fleet import LAYER_DIVISOR, M4, Fleet, Machine, minis, part_of_9b, started, work_s
from fleet_loads import CHAT, letters, submit
from node import MODEL, Json, Node, Product
from simulator import Mac

# Modelled time passes as the wall's does.
PACE = 1 / LAYER_DIVISOR
SAMPLES = 7
PROMPT_TOKENS = 500
HOT_WATTS = 70
COOL_WATTS = 10
# Work that a Mac's pace log shows only for a request.
NOTICED_WORK_S = 0.1


def stream_body(answer_tokens: int) -> Json:
    messages = [{"role": "user", "content": letters(PROMPT_TOKENS)}]
    return {"model": MODEL, "messages": messages, "max_tokens": answer_tokens, "stream": True}


def event_times(lines: Iterator[bytes]) -> Iterator[float]:
    for line in lines:
        if line.startswith(b"data: {"):
            assert "error" not in json.loads(line.removeprefix(b"data: ")), line
            yield time.monotonic()


def pauses_at_a_dead_mac(product: Product) -> list[float]:
    """The client calls a laptop without the model, and two minis take turns to die."""
    with started(product, [Machine("laptop", M4, {}), *minis(2, 0, part_of_9b())], PACE) as fleet:
        names = {node_id: name for name, node_id in fleet.node_ids().items()}
        pauses = []
        for _ in range(SAMPLES):
            with fleet.first.open(CHAT, stream_body(60)) as response:
                victim = fleet.nodes[names[response.headers["x-pomona-node"]]]
                events = event_times(response)
                before = list(itertools.islice(events, 20))
                victim.kill()
                times = [before[-1], *events]

            assert len(times) > 20, "the answer did not go on"
            pauses.append(max(later - earlier for earlier, later in itertools.pairwise(times)))
            victim.launch("node")
            fleet.wait_for_holders(MODEL, {"mac-2", "mac-3"})
    return pauses


def add_two_coordinators(fleet: Fleet) -> None:
    for _ in range(2):
        _, node = fleet.add_stopped(Machine("rack", M4, {}))
        fleet.join(node, fleet.first.command("coordinator", "add"))
        node.launch("up")


def leader_of_three(fleet: Fleet) -> Node | None:
    time.sleep(1)
    coordinators = fleet.json("coordinator", "list")
    leaders = [coordinator["name"] for coordinator in coordinators if coordinator["leads"]]
    voters = [coordinator for coordinator in coordinators if coordinator["votes"] and coordinator["connected"]]
    return fleet.nodes[leaders[0]] if leaders and len(voters) == 3 else None


def waits_at_a_dead_leader(product: Product) -> list[float]:
    """An operator changes a knob on another coordinator's machine, right after the kill."""
    with started(product, [Machine("rack", M4, {})], PACE) as fleet:
        add_two_coordinators(fleet)

        waits = []
        for sample in range(SAMPLES):
            leader = fleet.first.wait_until("three coordinators vote", lambda: leader_of_three(fleet))
            survivor = next(node for node in fleet.nodes.values() if node is not leader)
            leader.kill()
            began = time.monotonic()
            survivor.command("knobs", "set", f"batch.window_ms={100 + sample}")
            waits.append(time.monotonic() - began)

            leader.launch("up")
            time.sleep(3)
    return waits


@contextlib.contextmanager
def agents(_fleet: Fleet, laptop: Node) -> Iterator[None]:
    """Four unmarked answers run on the laptop, of which a hot one keeps two."""
    with contextlib.ExitStack() as stack:
        for response in [stack.enter_context(laptop.open(CHAT, stream_body(5000), laptop.node_port)) for _ in range(4)]:
            next(event_times(response))
        yield


@contextlib.contextmanager
def job(fleet: Fleet, laptop: Node) -> Iterator[None]:
    """Four lines run on the laptop, which comes first in the fallback list."""
    fleet.first.command("fallback", "set", "batch=laptop,rack")
    began = time.monotonic()
    submit(fleet.first, [stream_body(5000) | {"stream": False} for _ in range(4)])
    laptop.wait_until("the lines are prefilled", lambda: work_s(laptop, began, time.monotonic()) > 6)
    yield


def wait_of_a_hot_laptop(product: Product, load: Callable[[Fleet, Node], contextlib.AbstractContextManager[None]]) -> float:
    """Returns the seconds from the first hot reading until the rack works. A laptop cools slowly, so each is new."""
    stored = {MODEL: part_of_9b()}
    with started(product, [Machine("rack", M4, stored), Machine("laptop", Mac("M4 Pro", 48), stored)], PACE) as fleet:
        rack, laptop = fleet.nodes.values()
        laptop.sense(power_watts=COOL_WATTS)
        with load(fleet, laptop):
            began = time.monotonic()
            assert work_s(rack, began - 2, began) < NOTICED_WORK_S, "the rack works for a cool laptop"

            laptop.sense(power_watts=HOT_WATTS)
            rack.wait_until("the rack works", lambda: work_s(rack, began, time.monotonic()) > NOTICED_WORK_S)
            return time.monotonic() - began


def cases(product: Product) -> dict[str, Callable[[], list[float]]]:
    def of_hot_laptops(load: Callable[[Fleet, Node], contextlib.AbstractContextManager[None]]) -> list[float]:
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(lambda _: wait_of_a_hot_laptop(product, load), range(SAMPLES)))

    return {
        "dead Mac": lambda: pauses_at_a_dead_mac(product),
        "dead leader": lambda: waits_at_a_dead_leader(product),
        "hot laptop with agents": lambda: of_hot_laptops(agents),
        "hot laptop with a job": lambda: of_hot_laptops(job),
    }
