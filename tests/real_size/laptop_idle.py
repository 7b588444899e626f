"""Counts what an idle laptop with a model pays for Pomona, and for Ollama. Times are real."""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import models
from crowd import PLAIN_STEPS
from fleet import M4, Fleet, Machine, started, stored
from node import MODEL, Json, Node, Product, RequestError, children_of
from ports import LOOPBACK, reserved_ports
from simulator import Mac
from sites import DataCentre, Direction, Line
from throughput import Figures

ROUNDS = 3
# Loads, the first checks of the engine and the minute before a laptop counts as away have ended by then.
SETTLE_S = 75
WINDOW_S = 60
UNUSED_S = 30 * 60 + 1
# Longer than the five minutes after which Ollama frees a model.
OLLAMA_PATIENCE_S = 400
STAND_INS = Path(__file__).parents[1] / "macos"
# Without these, a laptop has default settings and the real engine on the CPU. The simulated device changes the length of waits.
FLEET_VARIABLES = ["POMONA_ENGINE_PROGRAM", "POMONA_MDNS", "POMONA_TEST_NO_PERIODIC_CANARY", *PLAIN_STEPS]
COORDINATOR = Machine("rack", M4, {}, {"POMONA_ENGINE": "none"})
Rounds = dict[str, list[float]]


def process_tree(root: int) -> list[int]:
    found = [root]
    for process in found:
        with contextlib.suppress(OSError):
            found += children_of(process)
    return found


def sleeps(root: int) -> dict[Path, int]:
    """Returns the voluntary context switches of each thread of a process and its descendants."""
    counts = {}
    for process in process_tree(root):
        for thread in Path(f"/proc/{process}/task").glob("*"):
            with contextlib.suppress(OSError):
                count = re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", (thread / "status").read_text())
                counts[thread] = int(count[1]) if count else 0
    return counts


def wakeups_per_s(root: int) -> float:
    before = sleeps(root)
    time.sleep(WINDOW_S)
    return sum(count - before.get(thread, 0) for thread, count in sleeps(root).items()) / WINDOW_S


def sent_bytes(process: int) -> int:
    """Counts all traffic in the process's network namespace."""
    (line,) = (line for line in Path(f"/proc/{process}/net/dev").read_text().splitlines() if "lo:" in line)
    return int(line.split(":")[1].split()[8])


def settle(laptop: Node) -> None:
    """Leaves the laptop idle and on battery, after one answer."""
    laptop.wait_until("the model answers", lambda: answers(laptop))
    laptop.sense(on_battery=True)
    time.sleep(SETTLE_S)


def answers(laptop: Node) -> bool:
    time.sleep(0.5)
    with contextlib.suppress(OSError, RequestError):
        return answer_s(laptop) > 0
    return False


def answer_s(laptop: Node) -> float:
    began = time.monotonic()
    with laptop.open("/v1/completions", {"model": MODEL, "prompt": [1], "max_tokens": 1}, laptop.node_port):
        return time.monotonic() - began


def stopped_laptop(fleet: Fleet, variables: dict[str, str]) -> tuple[str, Node]:
    name, laptop = fleet.add_stopped(Machine("laptop", M4, {}, variables))
    laptop.unset(*FLEET_VARIABLES)
    models.tiny().write(laptop.state / "node/models" / MODEL)
    return name, laptop


def alone(product: Product) -> Figures:
    with contextlib.ExitStack() as stack:
        _, laptop = stopped_laptop(Fleet(product, 1, stack), {})
        laptop.launch("up")
        settle(laptop)
        return {"wake-ups/s": wakeups_per_s(laptop.pid)}


def three_coordinators(fleet: Fleet) -> None:
    fleet.add(COORDINATOR)
    for _ in range(2):
        _, node = fleet.add_stopped(COORDINATOR)
        fleet.join(node, fleet.first.command("coordinator", "add"))
        node.launch("coordinator")

    fleet.first.wait_until("three coordinators vote", lambda: sum(row["votes"] for row in fleet.json("coordinator", "list")) == 3)


def in_a_team(product: Product) -> Figures:
    """The laptop has a network namespace of its own. It is away once its lines to the coordinators lose everything."""
    with contextlib.ExitStack() as stack:
        fleet, own = Fleet(product, 1, stack), DataCentre(stack)
        three_coordinators(fleet)
        lines = [Line(own, node.quic_port, Direction(1000, 0, 1), Direction(1000, 0, 1), stack) for node in fleet.nodes.values()]

        with own.entered():
            name, laptop = stopped_laptop(fleet, {})
        invitation = fleet.first.command("token", "create", "--role", "laptop", "--name", name)
        with own.entered():
            fleet.join(laptop, invitation)
            laptop.launch("node")
            settle(laptop)
        figures = {"wake-ups/s": wakeups_per_s(laptop.pid)}

        for line in lines:
            line.set_loss(1)
        time.sleep(SETTLE_S)
        before = sent_bytes(laptop.pid)
        figures["away: wake-ups/s"] = wakeups_per_s(laptop.pid)
        figures["away: MB/h"] = (sent_bytes(laptop.pid) - before) / 1e6 * 3600 / WINDOW_S
        return figures


def counted_stand_ins(root: Path) -> tuple[Path, Path]:
    """Returns a folder of macOS's programs for a laptop on battery, and the file that gets a line for each start."""
    shutil.copytree(STAND_INS, root / "usr")
    facts, counted, log = root / "Library/StandIns", root / "counted", root / "starts"
    facts.mkdir(parents=True)
    for fact, value in {"supply": "Battery Power", "battery": "80", "sleep": "1", "local_host_name": "laptop"}.items():
        (facts / fact).write_text(f"{value}\n")

    counted.mkdir()
    log.touch()
    for program in [*(root / "usr").glob("*/*"), Path(shutil.which("ps") or "/bin/ps")]:
        # The stand-ins' own helpers are not counted.
        start = f"PATH={shlex.quote(os.environ['PATH'])} exec {shlex.quote(str(program))}"
        (counted / program.name).write_text(f'#!/bin/sh\necho {program.name} >>{shlex.quote(str(log))}\n{start} "$@"\n')
        (counted / program.name).chmod(0o755)
    return counted, log


def with_stand_ins(product: Product) -> Figures:
    with contextlib.ExitStack() as stack:
        programs, log = counted_stand_ins(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        variables = {"POMONA_TEST_PLATFORM": "macos", "PATH": f"{programs}:{os.environ['PATH']}"}
        _, laptop = stopped_laptop(Fleet(product, 1, stack), variables)
        laptop.launch("up")
        settle(laptop)

        before = len(log.read_text().splitlines())
        time.sleep(2 * WINDOW_S)
        return {"programs/min": (len(log.read_text().splitlines()) - before) * 60 / (2 * WINDOW_S)}


def wired_gb(laptop: Node) -> float:
    laptop.device.take_evaluations()
    return laptop.device.wired_bytes / 1e9


def unused_model(product: Product) -> Figures:
    """The half hour passes as a scripted sleep."""
    with tempfile.NamedTemporaryFile("w") as clock:
        model = {MODEL: stored(models.named("Qwen3.5-27B").without_head())}
        machine = Machine("laptop", Mac("M4 Pro", 32), model, {"POMONA_CLOCK_SCRIPT": clock.name}, has_device_log=True)
        with started(product, [machine], 1) as fleet:
            laptop = fleet.first
            figures = {"loaded: answer, s": answer_s(laptop), "loaded: wired, GB": wired_gb(laptop)}

            print(UNUSED_S, file=clock, flush=True)
            time.sleep(10)
            figures["wired, GB"] = wired_gb(laptop)
            return figures | {"answer, s": answer_s(laptop)}


@contextlib.contextmanager
def ollama_with_a_model() -> Iterator[tuple[int, Callable[[str, Json | None], Json]]]:
    """Gives the server's process, and a client."""
    program = os.environ["POMONA_BENCH_OLLAMA"]
    with tempfile.TemporaryDirectory() as home, reserved_ports(1) as (port,):
        variables = {"PATH": os.environ["PATH"], "HOME": home, "OLLAMA_HOST": f"{LOOPBACK}:{port}", "OLLAMA_NO_CLOUD": "1"}
        (Path(home) / "Modelfile").write_text(f"FROM {os.environ['POMONA_BENCH_GGUF']}\n")

        def call(path: str, body: Json | None) -> Json:
            data = json.dumps(body).encode() if body else None
            with urllib.request.urlopen(f"http://{LOOPBACK}:{port}{path}", data, timeout=OLLAMA_PATIENCE_S) as response:
                return json.load(response)

        with subprocess.Popen([program, "serve"], env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                time.sleep(10)
                subprocess.run([program, "create", MODEL], env=variables, cwd=home, capture_output=True, check=True)
                yield server.pid, call
            finally:
                server.terminate()


def ollama() -> Figures:
    with ollama_with_a_model() as (server, call):
        call("/api/generate", {"model": MODEL, "prompt": "Hi", "stream": False, "options": {"num_predict": 1}})
        answered = time.monotonic()
        time.sleep(SETTLE_S)
        figures = {"wake-ups/s": wakeups_per_s(server)}

        while call("/api/ps", None)["models"]:
            assert time.monotonic() - answered < OLLAMA_PATIENCE_S, "Ollama keeps its model"
            time.sleep(2)
        return figures | {"frees after, min": (time.monotonic() - answered) / 60}


def by_figure(rounds: list[Figures]) -> Rounds:
    return {name: [figures[name] for figures in rounds] for name in rounds[0]}


def idle_rounds(product: Product) -> Rounds:
    """Idle processes take no processor time from each other, so all cases and rounds run at once."""
    measures: dict[str, Callable[[], Figures]] = {
        "alone": lambda: alone(product),
        "team": lambda: in_a_team(product),
        "stand-ins": lambda: with_stand_ins(product),
        "Ollama": ollama,
    }
    with ThreadPoolExecutor(ROUNDS * len(measures)) as pool:
        runs = {case: [pool.submit(measure) for _ in range(ROUNDS)] for case, measure in measures.items()}

    results = {case: by_figure([run.result() for run in rounds]) for case, rounds in runs.items()}
    return {f"{case}: {name}": values for case, figures in results.items() for name, values in figures.items()}


def cases(product: Product) -> dict[str, Callable[[], Rounds]]:
    return {
        "idle": lambda: idle_rounds(product),
        "unused 27B": lambda: by_figure([unused_model(product) for _ in range(ROUNDS)]),
    }
