"""A pull from a hub that limits each connection, in real time."""

import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import models
from node import PATIENCE_S, Product, new_node
from ports import LOOPBACK
from simulator import Mac

ROUNDS = 3
REPOSITORY = "team/model"
COMMIT = "a" * 40
BYTES_PER_S = 20e6
WRITE_BYTES = 1 << 18
# Six layers of 34 MB, in one file.
SIZES = {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 6, "head_dim": 64, "vocab_size": 320}
SNAPSHOT_DOWNLOAD = "import sys, huggingface_hub; huggingface_hub.snapshot_download(sys.argv[1], cache_dir=sys.argv[2])"


class Hub(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, folder: Path) -> None:
        super().__init__((LOOPBACK, 0), Handler)
        self.files = {path.name: path.read_bytes() for path in folder.iterdir()}
        self.digests = {name: hashlib.sha256(content).hexdigest() for name, content in self.files.items()}
        self.has_ranges = True
        self.url = f"http://{LOOPBACK}:{self.server_port}"

    def handle_error(self, *_arguments: object) -> None:
        """A client closes the connection of a body that it has read far enough."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Hub

    def log_message(self, *_arguments: object) -> None:
        pass

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        name = path.rpartition("/")[2]
        if path.startswith(f"/api/models/{REPOSITORY}"):
            files = [self.entry(name) for name in self.server.files]
            listing = files if "/tree/" in path else {"id": REPOSITORY, "sha": COMMIT, "private": False, "siblings": files}
            self.send(HTTPStatus.OK, json.dumps(listing).encode(), {})
        elif name in self.server.files:
            self.send_file(name)
        else:
            self.send(HTTPStatus.NOT_FOUND, b"", {})

    do_HEAD = do_GET

    def entry(self, name: str) -> dict[str, object]:
        size, digest = len(self.server.files[name]), self.server.digests[name]
        lfs = {"sha256": digest, "oid": digest, "size": size, "pointerSize": 1}
        return {"type": "file", "path": name, "rfilename": name, "size": size, "oid": COMMIT, "lfs": lfs}

    def send_file(self, name: str) -> None:
        content, headers = memoryview(self.server.files[name]), {"etag": f'"{self.server.digests[name]}"'}
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", ""))
        if not (asked and self.server.has_ranges):
            return self.send(HTTPStatus.OK, content, headers)
        start, end = int(asked[1]), min(len(content), int(asked[2] or len(content)) + 1)
        headers["content-range"] = f"bytes {start}-{end - 1}/{len(content)}"
        return self.send(HTTPStatus.PARTIAL_CONTENT, content[start:end], headers)

    def send(self, status: HTTPStatus, body: bytes | memoryview, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in (headers | {"content-length": str(len(body)), "x-repo-commit": COMMIT}).items():
            self.send_header(name, value)
        self.end_headers()
        began = time.monotonic()
        for at in range(0, 0 if self.command == "HEAD" else len(body), WRITE_BYTES):
            time.sleep(max(0, began + at / BYTES_PER_S - time.monotonic()))
            self.wfile.write(body[at : at + WRITE_BYTES])


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def pull_s(product: Product, hub: Hub, *, has_ranges: bool) -> float:
    hub.has_ranges = has_ranges
    with new_node(product, Mac("M4", 16), HF_ENDPOINT=hub.url, POMONA_ENGINE="echo") as node:
        return timed(partial(node.command, "pull", REPOSITORY))


def snapshot_download_s(hub: Hub) -> float:
    hub.has_ranges = True
    with tempfile.TemporaryDirectory(prefix="real-size-") as cache:
        command = [sys.executable, "-B", "-c", SNAPSHOT_DOWNLOAD, REPOSITORY, cache]
        variables = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")} | {"HF_ENDPOINT": hub.url, "HOME": cache}
        return timed(partial(subprocess.run, command, env=variables, capture_output=True, timeout=PATIENCE_S, check=True))


def pulls(product: Product) -> dict[str, list[float]]:
    with tempfile.TemporaryDirectory(prefix="real-size-") as folder:
        models.of_shape(models.SHAPES["Granite 3.3 8B"] | SIZES).write(Path(folder) / "model")
        hub = Hub(Path(folder) / "model")

    sides = {
        "Pomona, s": partial(pull_s, product, hub, has_ranges=True),
        "base, s": partial(pull_s, product, hub, has_ranges=False),
        "snapshot_download, s": partial(snapshot_download_s, hub),
    }
    threading.Thread(target=hub.serve_forever, daemon=True).start()
    with hub:
        rounds = [{name: side() for name, side in sides.items()} for _ in range(ROUNDS)]
        hub.shutdown()
    return {name: [one[name] for one in rounds] for name in sides}


def cases(product: Product) -> dict[str, Callable[[], dict[str, list[float]]]]:
    return {"pull": partial(pulls, product)}
