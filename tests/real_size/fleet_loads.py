"""The work that the cluster's benchmark gives a fleet: jobs, bursts, and the same lines through HAProxy."""

import contextlib
import http.client
import json
import random
import socket
import string
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from fleet import Fleet, work_s
from node import MODEL, PATIENCE_S, Json, Node
from ports import LOOPBACK, reserved_ports

CHAT = "/v1/chat/completions"
# The batch slots of a Mac, which HAProxy's client keeps filled.
SLOTS = 32
JOB_POLL_INTERVAL_S = 0.1
_letters = random.Random(0)


@dataclass(frozen=True)
class Run:
    """Times are real."""

    seconds: float
    # The mean share of that time for which the devices worked.
    busy: float


def letters(count: int) -> str:
    """A letter is a token. No two calls give the same text, so no run finds the cache of another."""
    return "".join(_letters.choices(string.ascii_lowercase, k=count))


def chats(count: int, prompt_tokens: int, answer_tokens: int, model: str = MODEL) -> list[Json]:
    """Lengths scatter from a fifth to nine fifths of these means, alike in every call."""
    lengths = random.Random(1)

    def around(mean: int) -> int:
        return lengths.randint(mean // 5, mean * 9 // 5)

    return [
        {
            "model": model,
            "messages": [{"role": "user", "content": letters(around(prompt_tokens))}],
            "max_tokens": around(answer_tokens),
            "seed": 0,
        }
        for _ in range(count)
    ]


def post(port: int, path: str, body: bytes, content_type: str = "application/json") -> tuple[int, bytes]:
    with contextlib.closing(http.client.HTTPConnection(LOOPBACK, port, timeout=PATIENCE_S)) as connection:
        connection.request("POST", path, body, {"content-type": content_type})
        response = connection.getresponse()
        return response.status, response.read()


def statuses(port: int, bodies: list[Json], at_once: int) -> list[int]:
    with ThreadPoolExecutor(at_once) as pool:
        return list(pool.map(lambda body: post(port, CHAT, json.dumps(body).encode())[0], bodies))


def submit(node: Node, bodies: list[Json]) -> str:
    """Returns the path of a new job."""
    lines = (json.dumps({"custom_id": str(i), "method": "POST", "url": CHAT, "body": body}) for i, body in enumerate(bodies))
    part = '--X\r\ncontent-disposition: form-data; name="{}"{}\r\n\r\n{}\r\n'
    form = part.format("purpose", "", "batch") + part.format("file", '; filename="in.jsonl"', "\n".join(lines)) + "--X--\r\n"
    status, file = post(node.port, "/v1/files", form.encode(), "multipart/form-data; boundary=X")
    assert status == http.client.OK, file

    job = node.request("/v1/batches", {"input_file_id": json.loads(file)["id"], "endpoint": CHAT, "completion_window": "24h"})
    return f"/v1/batches/{job['id']}"


def run_since(fleet: Fleet, began: float) -> Run:
    ended = time.monotonic()
    work = sum(work_s(node, began, ended) for node in fleet.nodes.values())
    return Run(ended - began, work / len(fleet.nodes) / (ended - began))


def as_job(fleet: Fleet, bodies: list[Json]) -> Run:
    """Counts from the upload until the results are ready."""
    began = time.monotonic()
    path = submit(fleet.first, bodies)

    def ended_job() -> Json | None:
        time.sleep(JOB_POLL_INTERVAL_S)
        job = fleet.first.request(path)
        return job if job["status"] not in ("in_progress", "finalizing") else None

    counts = fleet.first.wait_until("the job has ended", ended_job)["request_counts"]
    assert counts["completed"] == len(bodies), counts
    return run_since(fleet, began)


def through_haproxy(fleet: Fleet, bodies: list[Json]) -> Run:
    """Sends the lines in the batch class, to nodes that answer them without a coordinator."""
    with least_connections(fleet) as port:
        began = time.monotonic()
        seen = statuses(port, [body | {"service_tier": "flex"} for body in bodies], SLOTS * len(fleet.nodes))
        run = run_since(fleet, began)

    assert set(seen) == {http.client.OK}, f"HAProxy's lines got the statuses {sorted(set(seen))}"
    return run


@contextlib.contextmanager
def least_connections(fleet: Fleet) -> Iterator[int]:
    fleet.first.command("fallback", "set", "batch=local")
    with reserved_ports(1) as (port,):
        timeouts = [f"timeout {name} {PATIENCE_S}s" for name in ("connect", "client", "server")]
        servers = [f"server {name} {LOOPBACK}:{node.node_port}" for name, node in fleet.nodes.items()]
        settings = ["global", "maxconn 1000", "listen macs", "mode http", f"bind {LOOPBACK}:{port}", "balance leastconn"]
        configuration = fleet.first.folder / "haproxy.cfg"
        configuration.write_text("\n".join([*settings, *timeouts, *servers, ""]))

        with subprocess.Popen(["haproxy", "-q", "-db", "-f", configuration]) as haproxy:
            try:
                fleet.first.wait_until("HAProxy listens", lambda: is_listening(port))
                fleet.wait_for_holders(MODEL, set(fleet.nodes))
                yield port
            finally:
                haproxy.kill()
    fleet.first.command("fallback", "rollback", "0")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0
