"""Compares builds of `pomona up` by their processor time, with a small real model on the CPU.

usage: build_costs.py MODEL_FILE PROGRAMS_FOLDER...
"""

import contextlib
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from node import LISTENERS, MODEL, PATIENCE_S, Json, children_of
from ports import LOOPBACK, reserved_ports

ROUNDS = 5
ANSWER_TOKENS = 200
LONG_PROMPT_TOKENS = 100_000
# Each is one token.
WORDS = ["apple", "tree", "rain", "sun", "root", "seed", "leaf", "soil"]


@dataclass(frozen=True)
class Server:
    pid: int
    port: int

    def ask(self, text: str, tokens: int) -> None:
        body: Json = {"model": MODEL, "messages": [{"role": "user", "content": text}], "max_tokens": tokens}
        body |= {"stream": True, "ignore_eos": True}
        url = f"http://{LOOPBACK}:{self.port}/v1/chat/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
            assert b'"error"' not in response.read()

    def cost_s(self, text: str, tokens: int) -> tuple[float, float]:
        """Returns the processor time of a request in the endpoint's process, and in the engine."""
        processes = [self.pid, *children_of(self.pid)]
        before = [processor_s(process) for process in processes]
        self.ask(text, tokens)
        endpoint, *engines = (processor_s(process) - start for process, start in zip(processes, before, strict=True))
        return endpoint, sum(engines)


def processor_s(process: int) -> float:
    user, system = Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def serving(programs: Path, model_file: str, engine: str) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder, reserved_ports(len(LISTENERS)) as ports:
        variables = {f"POMONA_{name}": f"{LOOPBACK}:{port}" for name, port in zip(LISTENERS, ports, strict=True)}
        variables |= {"POMONA_ENGINE": engine, "POMONA_MDNS": "false", "POMONA_FIRST_MODEL": "none", "POMONA_TUNE": "false"}
        # Drafts are chosen by measured times, and a waiting BLAS thread spins.
        variables |= {"POMONA_SPECULATION": "false", "OPENBLAS_NUM_THREADS": "1", "POMONA_LOOP_GUARD": "false"}

        def pomona(state: str, *arguments: str) -> subprocess.Popen[bytes]:
            environment = os.environ | variables | {"POMONA_STATE": f"{folder}/{state}"}
            command = [str(programs / "pomona"), *arguments]
            return subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        assert pomona("source", "model", "pull", model_file, "--name", MODEL).wait() == 0
        config = Path(folder, "source/node/models", MODEL, "config.json")
        if engine == "echo":
            config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 2 * LONG_PROMPT_TOKENS}))
        assert pomona("state", "model", "pull", str(config.parent), "--name", MODEL).wait() == 0

        with pomona("state", "up") as process:
            try:
                server = Server(process.pid, ports[0])
                await_answer(server)
                yield server
            finally:
                process.terminate()


def await_answer(server: Server) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            server.ask("Hi", 1)
            return
        time.sleep(0.2)
    raise TimeoutError


def main(model_file: str, *folders: str) -> None:
    samples: dict[tuple[str, str], list[float]] = {}
    with contextlib.ExitStack() as stack:
        builds = {
            folder: [stack.enter_context(serving(Path(folder), model_file, engine)) for engine in ("mlx", "echo")]
            for folder in folders
        }
        for _ in range(ROUNDS):
            for folder, (real, echo) in builds.items():
                endpoint_s, engine_s = real.cost_s("Tell a story.", ANSWER_TOKENS)
                long_s, _ = echo.cost_s(" ".join(random.choices(WORDS, k=LONG_PROMPT_TOKENS)), 1)
                figures = {
                    "tokens a processor second": ANSWER_TOKENS / (endpoint_s + engine_s),
                    "the endpoint's ms a token": 1000 * endpoint_s / ANSWER_TOKENS,
                    "its ms for a long prompt": 1000 * long_s,
                }
                for name, value in figures.items():
                    samples.setdefault((name, folder), []).append(value)

    for (name, folder), values in sorted(samples.items()):
        print(f"{name}, {folder}: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main(*sys.argv[1:])
