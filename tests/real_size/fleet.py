"""Clusters of real processes on loopback, whose simulated devices are paced by the wall's clock."""

import contextlib
import json
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import models
from crowd import PLAIN_STEPS
from node import LISTENERS, MODEL, Json, Node, Product
from ports import reserved_ports
from simulator import Mac

# The host builds every graph, so the model has only this part of its layers and vocabulary, and is slowed to match.
LAYER_DIVISOR = 8
M4 = Mac("M4", 16)
ULTRA = Mac("M3 Ultra", 96)
# Each coordinator has a report of every node after this time.
REPORTS_S = 1.5
# Puts a model into a node's store, under a name.
Writer = Callable[[Node, str], None]


def stored(model: models.Model) -> Writer:
    return lambda node, name: model.write(node.state / "node/models" / name)


def pull_embedding_gemma(node: Node, name: str) -> None:
    models.write_embedding_gemma(node.folder / "source")
    node.command("model", "pull", str(node.folder / "source"), "--name", name)


def part_of_9b() -> Writer:
    shape = models.SHAPES["Qwen3.5-9B"]
    cut = {key: shape[key] // LAYER_DIVISOR for key in ("num_hidden_layers", "vocab_size")}
    return stored(models.of_shape(shape | cut).without_head())


@dataclass(frozen=True)
class Machine:
    role: str
    mac: Mac
    stored: dict[str, Writer]
    variables: dict[str, str] = field(default_factory=dict)
    # A long run would write gigabytes of it.
    has_device_log: bool = False


def minis(rack: int, rented: int, writer: Writer) -> list[Machine]:
    return [Machine(role, M4, {MODEL: writer}) for role in ["rack"] * rack + ["rented"] * rented]


class Fleet:
    """The first machine has the coordinator. A second of the model as stored takes `1 / pace` real ones."""

    def __init__(self, product: Product, pace: float, stack: contextlib.ExitStack) -> None:
        self._product = product
        self._pace = pace
        self._stack = stack
        self.nodes: dict[str, Node] = {}

    @property
    def first(self) -> Node:
        return next(iter(self.nodes.values()))

    def add_stopped(self, machine: Machine) -> tuple[str, Node]:
        name = f"mac-{len(self.nodes) + 1}"
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet-")))
        ports = self._stack.enter_context(reserved_ports(len(LISTENERS)))
        variables = PLAIN_STEPS | {
            "POMONA_NODE_NAME": name,
            "POMONA_PROBE_INTERVAL_MS": "1000",
            "PACE_SPEED": str(self._pace),
            "PACE_LOG": str(folder / "pace"),
            "PACE_FREE": str(folder / "free"),
            "PACE_CRASH": str(folder / "crash"),
        }
        if not machine.has_device_log:
            variables["NULL_METAL_LOG"] = "/dev/null"

        node = self.nodes[name] = Node(self._product, machine.mac, folder, ports, variables | machine.variables)
        self._stack.callback(node.kill)
        node.sense(has_battery=machine.role == "laptop")
        return name, node

    def add(self, machine: Machine) -> None:
        name, node = self.add_stopped(machine)
        if node is not self.first:
            lease = ["--lease-hours", "24"] if machine.role == "rented" else []
            self.join(node, self.first.command("token", "create", "--role", machine.role, "--name", name, *lease))

        # Until an engine runs, a node on Linux plans with weights in f32.
        for model, write in ({"tiny": stored(models.tiny())} | machine.stored).items():
            write(node, model)

        node.launch("up" if node is self.first else "node")
        if node is self.first:
            node.wait_until("the coordinator answers", lambda: node.command("--json", "nodes", may_fail=True))

    def join(self, node: Node, invitation: str) -> None:
        token = re.search(r"pomona-join-\S+", invitation)
        assert token, invitation
        node.command("join", token[0], "--coordinator", f"127.0.0.1:{self.first.quic_port}")

    def json(self, *arguments: str) -> list[Json]:
        return json.loads(self.first.command("--json", *arguments, may_fail=True) or "[]")

    def holders(self, model: str) -> set[str]:
        return {replica["node"] for replica in self.json("ps") if replica["model"] == model and replica.get("context")}

    def wait_for_holders(self, model: str, names: set[str]) -> None:
        def are_loaded() -> bool:
            time.sleep(0.5)
            return self.holders(model) >= names

        self.first.wait_until(f"{sorted(names)} have loaded {model}", are_loaded)
        time.sleep(REPORTS_S)

    def node_ids(self) -> dict[str, str]:
        return {node["name"]: node["id"] for node in self.json("nodes")}


def work_s(node: Node, began: float, ended: float) -> float:
    """Returns the real seconds for which a node's device worked between two times of the monotonic clock."""
    path = node.folder / "pace"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    marks = [[float(number) for number in line.split()] for line in lines]

    def until(moment: float) -> float:
        return max((work for wall, work in marks if wall <= moment), default=0.0)

    return until(ended) - until(began)


@contextlib.contextmanager
def unpaced(node: Node) -> Iterator[None]:
    """Lets a node's modelled time pass as fast as the host computes."""
    path = node.folder / "free"
    path.touch()
    yield
    path.unlink()


@contextlib.contextmanager
def started(product: Product, machines: list[Machine], pace: float) -> Iterator[Fleet]:
    """Gives a cluster in which every machine has loaded the `MODEL` that it stores."""
    with contextlib.ExitStack() as stack:
        fleet = Fleet(product, pace, stack)
        try:
            for machine in machines:
                fleet.add(machine)
            storing = {name for name, machine in zip(fleet.nodes, machines, strict=True) if MODEL in machine.stored}
            fleet.wait_for_holders(MODEL, storing)
            yield fleet
        except Exception as error:
            error.add_note(fleet.first.log()[-2000:])
            raise
