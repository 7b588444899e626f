"""Measures what a half-alive Mac costs beside two healthy ones, for `bench recovery`. Times are real."""

import contextlib
import itertools
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from fleet import M4, Machine, minis, part_of_9b, started
from fleet_loads import CHAT
from node import Node, Product, RequestError
from recovery import (
    PACE,
    SAMPLES,
    add_two_coordinators,
    event_times,
    leader_of_three,
    stream_body,
)

CRASH_ROUNDS = 3
CRASH_ROUND_S = 45
CUTS = 10
CUT_S = 3
BETWEEN_CUTS_S = 4


def has_failed(endpoint: Node) -> bool:
    try:
        with endpoint.open(CHAT, stream_body(20)) as response:
            return any(line.startswith(b'data: {"error"') for line in response)
    except RequestError:
        return True


def failures_at_a_crashing_mac(product: Product) -> float:
    """Three clients ask the team's endpoint together, again and again. One mini's engine crashes at every prompt."""
    with started(product, minis(3, 0, part_of_9b()), PACE) as fleet, ThreadPoolExecutor(3) as pool:
        sick = fleet.nodes["mac-3"]
        (sick.folder / "crash").touch()

        failures, end = 0, time.monotonic() + CRASH_ROUND_S
        while time.monotonic() < end:
            failures += sum(pool.map(has_failed, [fleet.first] * 3))

        assert "engine ended" in sick.log(), "no request has reached the crashing mini"
        return failures


def waits_at_a_hung_engine(product: Product) -> list[float]:
    """Each sample is the longer of two waits: an agent's in its answer, and an editor's whose request comes just then."""
    with started(product, minis(3, 0, part_of_9b()), PACE) as fleet, ThreadPoolExecutor(1) as pool:
        names = {node_id: name for name, node_id in fleet.node_ids().items()}

        def editors_wait(node: Node) -> float:
            began = time.monotonic()
            node.headers = {"x-pomona-class": "interactive"}
            with node.open(CHAT, stream_body(5), node.node_port) as response:
                node.headers = {}
                return list(event_times(response))[1] - began

        waits = []
        for _ in range(SAMPLES):
            with fleet.first.open(CHAT, stream_body(60)) as response:
                victim = fleet.nodes[names[response.headers["x-pomona-node"]]]
                events = event_times(response)
                before = list(itertools.islice(events, 20))
                with victim.engine_held():
                    editor = pool.submit(editors_wait, victim)
                    times = [before[-1], *events]
                    waits.append(max(editor.result(), *(later - earlier for earlier, later in itertools.pairwise(times))))
            time.sleep(3)
    return waits


@contextlib.contextmanager
def cut_off(coordinator: Node) -> Iterator[None]:
    port = coordinator.quic_port
    rules = f"type filter hook input priority 0; udp sport {port} drop; udp dport {port} drop;"
    subprocess.run(["nft", f"table inet cut {{ chain input {{ {rules} }}; }}"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", "delete table inet cut"], check=True)


def elections_beside_an_unsteady_follower(product: Product) -> list[float]:
    """Counts the terms that each cut of a follower's link adds."""
    with started(product, [Machine("rack", M4, {})], PACE) as fleet:
        add_two_coordinators(fleet)

        def term() -> int:
            found = re.search(r'"term": ?(\d+)', fleet.first.command("--json", "status"))
            assert found, "the status has no term"
            return int(found[1])

        elections: list[float] = []
        for _ in range(CUTS):
            leader = fleet.first.wait_until("three coordinators vote", lambda: leader_of_three(fleet))
            before = term()
            with cut_off(next(node for node in fleet.nodes.values() if node not in (leader, fleet.first))):
                time.sleep(CUT_S)
            time.sleep(BETWEEN_CUTS_S)
            elections.append(term() - before)
    return elections


def cases(product: Product) -> dict[str, Callable[[], list[float]]]:
    return {
        "crashing Mac": lambda: [failures_at_a_crashing_mac(product) for _ in range(CRASH_ROUNDS)],
        "hung engine": lambda: waits_at_a_hung_engine(product),
        "unsteady follower": lambda: elections_beside_an_unsteady_follower(product),
    }
