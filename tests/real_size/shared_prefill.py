"""Measures a cold prompt on several rack Macs against one, and against the coordinator's estimate.

The model is whole and runs in real time, so that its KV and activations meet the real rate of the network.
"""

import json
import re
import time
from collections.abc import Callable

import models
from fleet import M4, REPORTS_S, Machine, started, stored, unpaced
from fleet_loads import CHAT, letters
from node import MODEL, Node, Product
from simulator import Mac
from sites import gigabit_lan
from team_day import M4_PRO
from throughput import Figures

ESTIMATE = re.compile(r"prefill a prompt together.* alone_s=(\d+) together_s=(\d+)")
# Other nodes dial 127.0.0.1, so they reach no port for KV, as by default.
CLOSED_PORT = {"POMONA_NODE_QUIC": "127.0.0.2:0"}


def first_token_s(node: Node, port: int, tokens: int) -> float:
    body = {"model": MODEL, "messages": [{"role": "user", "content": letters(tokens)}], "max_tokens": 1}
    began = time.monotonic()
    with node.open(CHAT, body, port) as response:
        json.load(response)
    return time.monotonic() - began


def compare(product: Product, mac: Mac, count: int, tokens: int) -> Figures:
    machine = Machine("rack", mac, {MODEL: stored(models.named("Qwen3.5-9B").without_head())}, CLOSED_PORT)
    with gigabit_lan(), started(product, [machine] * count, 1) as fleet:
        first, *others = fleet.nodes.values()
        # A node answers its own endpoint alone, and learns its speed from that.
        for node in others:
            with unpaced(node):
                first_token_s(node, node.node_port, tokens)
        alone_s = first_token_s(first, first.node_port, tokens)

        time.sleep(2 * REPORTS_S)
        together_s = first_token_s(first, first.port, tokens)
        log = first.log()
        assert not any('path="direct"' in node.log() for node in fleet.nodes.values()), "KV has passed by the coordinator"

    estimate = ESTIMATE.search(log)
    assert estimate and "a stage failed" not in log, f"the prefill was not shared to its end: {log[-500:]}"
    return {"alone, s": alone_s, "together, s": together_s, "estimated saving, s": int(estimate[1]) - int(estimate[2])}


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    return {
        "prefill on 2": lambda: compare(product, M4, 2, 13_000),
        "prefill on 4": lambda: compare(product, M4, 4, 13_000),
        "prefill on 2 Pros": lambda: compare(product, M4_PRO, 2, 30_000),
    }
