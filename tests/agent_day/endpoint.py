"""`pomona up` with the real engine, and the cache's counts in its answers."""

import contextlib
import http.client
import json
import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ports import LOOPBACK, reserved_ports

from days import Step
from reciter import Reciter

Json = dict[str, Any]
LISTENERS = ("NODE_HTTP", "COORDINATOR_HTTP", "QUIC", "NODE_QUIC")
# Only a hang reaches this.
PATIENCE_S = 300
POLL_INTERVAL_S = 0.05


@dataclass(frozen=True)
class Exchange:
    """A request as the agent sent it, and the stream that answered it."""

    step: Step
    path: str
    body: Json
    stream: bytes

    def counts(self) -> tuple[int, int]:
        """Returns the prompt's tokens, and the cached ones among them."""
        events = [json.loads(line[6:]) for line in self.stream.splitlines() if line.startswith(b"data: {")]
        usages = [usage for event in events if (usage := event.get("response", event).get("usage"))]
        assert usages, f"{self.step.name}: the answer has no usage: {self.stream!r}"
        usage = usages[-1]
        if "cache_read_input_tokens" in usage:
            return usage["input_tokens"] + usage["cache_read_input_tokens"], usage["cache_read_input_tokens"]
        total = "prompt_tokens" if "prompt_tokens" in usage else "input_tokens"
        return usage[total], usage[f"{total}_details"]["cached_tokens"]


@dataclass(frozen=True)
class Endpoint:
    port: int
    model: Reciter

    def ask(self, step: Step, path: str, body: Json, headers: dict[str, str]) -> Exchange:
        status, stream = self.post(path, body | self.model.select(step), headers)
        assert status == http.client.OK, f"{step.name}: status {status}: {stream!r}"
        return Exchange(step, path, body, stream)

    def post(self, path: str, body: Json, headers: dict[str, str]) -> tuple[int, bytes]:
        return self._send("POST", path, json.dumps(body), headers | {"content-type": "application/json"})

    def get(self, path: str) -> tuple[int, bytes]:
        return self._send("GET", path, None, {})

    def _send(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> tuple[int, bytes]:
        with contextlib.closing(http.client.HTTPConnection(LOOPBACK, self.port, timeout=PATIENCE_S)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def is_ready(self) -> bool:
        with contextlib.suppress(ConnectionError):
            body = {"model": self.model.name, "prompt": "apple", "max_tokens": 1}
            return self.post("/v1/completions", body, {})[0] == http.client.OK
        return False


@contextlib.contextmanager
def serve(programs: Path, model: Reciter, folder: Path) -> Iterator[Endpoint]:
    """Has memory for all of a day and no disk cache, so that no count depends on timing."""
    with reserved_ports(len(LISTENERS)) as ports:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "USER": "operator",
            "OPENBLAS_NUM_THREADS": "1",
            "POMONA_STATE": str(folder / "state"),
            "POMONA_PROBE_POWER": "false",
            "POMONA_PROBE_SCRIPT": str(Path(__file__).parents[1] / "calm_readings.json"),
            "POMONA_MDNS": "false",
            "POMONA_FIRST_MODEL": "none",
            "POMONA_TUNE": "false",
            "POMONA_KV_BUDGET_MIB": "400",
            "POMONA_DISK_CACHE_MIB": "0",
            **{f"POMONA_{name}": f"{LOOPBACK}:{port}" for name, port in zip(LISTENERS, ports, strict=True)},
        }
        if device := os.environ.get("POMONA_ENGINE_DEVICE"):
            environment["POMONA_ENGINE_DEVICE"] = device
        if engine := os.environ.get("POMONA_TEST_CHEAP_ENGINE"):
            environment["POMONA_ENGINE_PROGRAM"] = engine
        pomona, log = programs / "pomona", folder / "node.log"
        with log.open("wb") as file:
            options: Json = {"env": environment, "stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            pull = subprocess.run([pomona, "pull", model.folder, "--name", model.name], check=False, **options)
            assert pull.returncode == 0, log.read_text()
            process = subprocess.Popen([pomona, "up"], **options)
        try:
            endpoint, deadline = Endpoint(ports[0], model), time.monotonic() + PATIENCE_S
            while not endpoint.is_ready():
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(POLL_INTERVAL_S)
            yield endpoint
        finally:
            process.terminate()
            try:
                process.wait(PATIENCE_S)
            finally:
                process.kill()
