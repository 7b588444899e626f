"""`pomona up` on a simulated Mac, and a client of its endpoint."""

import contextlib
import http.client
import json
import os
import re
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import models
from models import Model
from ports import LOOPBACK, reserved_ports
from simulator import GIB, Device, Libraries, Mac, preloading

Json = dict[str, Any]
T = TypeVar("T")
MODEL = "model"
# The prefix cache on disk would get a gigabyte of zeros from each conversation.
WITHOUT_DISK_CACHE = {"POMONA_DISK_CACHE_MIB": "0"}
LISTENERS = ("COORDINATOR_HTTP", "NODE_HTTP", "QUIC", "NODE_QUIC")
# Only a hang reaches this.
PATIENCE_S = 300
POLL_INTERVAL_S = 0.05
CALM_READINGS = json.loads((Path(__file__).parents[1] / "calm_readings.json").read_text())
# The serving engine gets the device. `info` and `check` run on the CPU, and the self-test, which compares numbers,
# is answered as by an engine without that command.
ENGINE_SCRIPT = """#!/bin/sh
case "$1" in
"") exec nice -n {niceness} env LD_PRELOAD={preloads} LD_LIBRARY_PATH="$LD_LIBRARY_PATH":{programs} {engine} ;;
selftest) exit 2 ;;
*) LD_PRELOAD= exec {engine} "$@" ;;
esac
"""


@dataclass(frozen=True)
class Product:
    """The programs under test, with the libraries that simulate a Mac."""

    programs: Path
    libraries: Libraries
    engine_script: Path

    @staticmethod
    def prepare(programs: Path, libraries: Libraries, folder: Path) -> "Product":
        script = folder / "pomona-engine"
        engine = shlex.quote(str(programs / "pomona-engine"))
        # The second tier names a library among the programs that saves MLX processor time.
        preloads = shlex.quote(f"{libraries.device.name} {os.environ.get('POMONA_TEST_PRELOAD', '')}")
        niceness = int(os.environ.get("POMONA_TEST_NICENESS", "0"))
        script.write_text(
            ENGINE_SCRIPT.format(engine=engine, preloads=preloads, programs=shlex.quote(str(programs)), niceness=niceness)
        )
        script.chmod(0o755)
        return Product(programs, libraries, script)


class RequestError(Exception):
    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"status {status}: {body}")
        self.status = status


class TooLargeError(Exception):
    """Placement has refused a model."""


class Node:
    """Has default settings, but for its addresses, its sensors and the given variables."""

    def __init__(self, product: Product, mac: Mac, folder: Path, ports: list[int], variables: dict[str, str]) -> None:
        self.product = product
        self.folder = folder
        self.state = folder / "state"
        self.device = Device(mac, folder)
        self.port, self.node_port, self.quic_port, _ = ports
        # Further headers of the client's requests with a body.
        self.headers: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        (self.state / "node/models").mkdir(parents=True)
        # The simulated device supplies the memory.
        readings = CALM_READINGS | {"chip": f"Apple {mac.chip}", "memory_total_bytes": None, "memory_available_bytes": None}
        (folder / "readings.json").write_text(json.dumps(readings))
        total_kib = mac.memory_gib * GIB // 1024
        meminfo = {"MemTotal": total_kib, "MemFree": total_kib, "MemAvailable": total_kib}
        (folder / "meminfo").write_text("".join(f"{key}: {kib} kB\n" for key, kib in meminfo.items()))
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "USER": "operator",
            "OPENBLAS_NUM_THREADS": "1",
            "SIMULATED_MEMINFO": str(folder / "meminfo"),
            "POMONA_STATE": str(self.state),
            "POMONA_ENGINE_PROGRAM": str(product.engine_script),
            "POMONA_PROBE_POWER": "false",
            "POMONA_PROBE_SCRIPT": str(folder / "readings.json"),
            "POMONA_PROBE_INTERVAL_MS": "200",
            "POMONA_MDNS": "false",
            # A canary's steps would be counted with those of whichever request they follow.
            "POMONA_TEST_NO_PERIODIC_CANARY": "1",
            "POMONA_FIRST_MODEL": "none",
            "POMONA_DISK_CACHE_MIN_FREE_MIB": "0",
            **{f"POMONA_{name}": f"{LOOPBACK}:{port}" for name, port in zip(LISTENERS, ports, strict=True)},
            **self.device.variables,
            **variables,
        }

    def unset(self, *names: str) -> None:
        """Leaves variables to their defaults. Call it before the start."""
        for name in names:
            self._environment.pop(name, None)

    @property
    def pid(self) -> int:
        assert self._process, "the node has not started"
        return self._process.pid

    def _store(self, model: Model, name: str) -> None:
        """Puts a model into the store, where the node finds, checks and records it. A pull would fill its holes."""
        model.write(self.state / "node/models" / name)
        if model.kv_bits != 16:
            self.command("config", "set", f"models.{name}.kv_bits", str(model.kv_bits))

    def command(self, *arguments: str, may_fail: bool = False) -> str:
        result = subprocess.run(
            [self.product.programs / "pomona", *arguments],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert may_fail or result.returncode == 0, f"pomona {' '.join(arguments)}: {result.stdout}{result.stderr}"
        return result.stdout

    def serve(self, model: Model) -> None:
        """Starts with a model, and returns when that has answered. Raises `TooLargeError` if placement refuses it."""
        self._store(model, MODEL)
        self.start()
        self.wait_until("the model answers", lambda: self._answers(MODEL, model))

    def start(self) -> None:
        """Starts the engine with a tiny model: until one runs, a node on Linux plans with weights in f32."""
        tiny = models.tiny()
        self._store(tiny, "tiny")
        self.launch("up")
        self.wait_until("the engine runs", lambda: self._answers("tiny", tiny))

    def launch(self, subcommand: str) -> None:
        with (self.folder / "node.log").open("ab") as log:
            self._process = subprocess.Popen(
                [self.product.programs / "pomona", subcommand],
                env=preloading(self.product.libraries.host) | self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def kill(self) -> None:
        """Ends the process and its engine without a farewell, as a power cut does."""
        if self._process is None:
            return
        children = list(children_of(self._process.pid)) if self._process.poll() is None else []
        self._process.kill()
        for child in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
        self._process.wait()
        self._process = None

    def sense(self, **readings: object) -> None:
        path = self.folder / "readings.json"
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(json.loads(path.read_text()) | readings))
        partial.rename(path)

    def stop(self) -> None:
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(PATIENCE_S)
        finally:
            self._process.kill()

    def engine_pid(self) -> int:
        (engine,) = (child for child in children_of(self.pid) if is_engine(child))
        return engine

    @contextlib.contextmanager
    def engine_held(self) -> Iterator[None]:
        """Stops the engine meanwhile. Its clock runs fast, so requests that are sent together would arrive far apart."""
        engine = self.engine_pid()
        os.kill(engine, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(engine, signal.SIGCONT)

    @contextlib.contextmanager
    def on_battery(self) -> Iterator[None]:
        self.sense(on_battery=True)
        yield
        self.sense(on_battery=False)

    def batch_slots(self) -> int:
        return self.batch_knob("max_slots")

    def batch_knob(self, name: str) -> int:
        """Returns what the engine has reported last."""
        (own,) = json.loads(self.command("--json", "nodes"))
        return own["report"]["engine"]["knobs"]["batch"][name]

    def metric(self, name: str) -> float:
        """Returns the sum over all its labels."""
        with self.open("/metrics") as response:
            return sum(map(float, re.findall(rf"^{name}{{.*}} (\S+)$", response.read().decode(), re.MULTILINE)))

    def log(self) -> str:
        path = self.folder / "node.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def wait_until(self, goal: str, poll: Callable[[], T | None]) -> T:
        deadline = time.monotonic() + PATIENCE_S
        while not (result := poll()):
            assert self._process and self._process.poll() is None, f"pomona ended before {goal}"
            assert time.monotonic() < deadline, f"timed out waiting until {goal}"
            time.sleep(POLL_INTERVAL_S)
        return result

    def idle(self, seconds: int) -> None:
        """Lets so much time pass on the engine's clock, without a request."""
        partial = self.device.idle_file.with_suffix(".partial")
        partial.write_text(str(seconds))
        partial.rename(self.device.idle_file)
        self.wait_until("the idle time has passed", lambda: not self.device.idle_file.exists())

    @contextlib.contextmanager
    def open(self, path: str, body: Json | None = None, port: int | None = None) -> Iterator[http.client.HTTPResponse]:
        connection = http.client.HTTPConnection(LOOPBACK, port or self.port, timeout=PATIENCE_S)
        with contextlib.closing(connection):
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"content-type": "application/json"} | self.headers)
            with connection.getresponse() as response:
                if response.status != http.client.OK:
                    raise RequestError(response.status, response.read().decode())
                yield response

    def request(self, path: str, body: Json | None = None, port: int | None = None) -> Json:
        with self.open(path, body, port) as response:
            return json.load(response)

    def complete(self, prompt: list[int], tokens: int = 1, model: str = MODEL) -> Json:
        body = {"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0}
        return self.request("/v1/completions", body)

    def usable_context(self) -> int:
        """Returns what the engine reports for the loaded model."""
        return self.wait_until("the node reports the model's context", self._reported_context)

    def _reported_context(self) -> int | None:
        replicas = json.loads(self.command("--json", "ps"))
        return next((replica["context"] for replica in replicas if replica["model"] == MODEL), None)

    def _answers(self, name: str, model: Model) -> bool:
        try:
            self.complete([1], model=name)
        except ConnectionRefusedError:
            return False
        except RequestError as error:
            if error.status not in (http.client.NOT_FOUND, http.client.SERVICE_UNAVAILABLE):
                raise
            # A larger need is that of weights in f32, from before the node's first report of its engine.
            need = re.search(r"needs ([\d.]+) GiB, room for", str(error))
            if need and float(need[1]) * GIB < 2 * model.tensors.bytes:
                raise TooLargeError(str(error)) from error
            return False
        return True


def children_of(process: int) -> Iterator[int]:
    for thread in Path(f"/proc/{process}/task").iterdir():
        # The thread may have ended.
        with contextlib.suppress(OSError):
            yield from map(int, (thread / "children").read_text().split())


def is_engine(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/cmdline").read_text().endswith("pomona-engine\0")
    except OSError:
        return False


@contextlib.contextmanager
def new_node(product: Product, mac: Mac, **variables: str) -> Iterator[Node]:
    """Gives a node that has not started. A failure gets the end of its log as a note."""
    with tempfile.TemporaryDirectory(prefix="real-size-") as folder, reserved_ports(len(LISTENERS)) as ports:
        node = Node(product, mac, Path(folder), ports, variables)
        try:
            yield node
        except Exception as error:
            error.add_note(f"{mac}:\n{node.log()[-3000:]}")
            raise
        finally:
            node.stop()
