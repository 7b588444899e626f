"""Has a released `pomona` write the state folders that `tests/e2e/released_state.rs` opens.

    python3 tests/released_state/make.py PROGRAM VERSION

VERSION.tar.gz is a folder after a clean stop, and VERSION-killed.tar.gz one that was killed during a job. Each has
`expected.json` beside its `state`. The model's weights are zeros, and the keys open nothing else.
"""

import json
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

MODEL, ALIAS, KEY_NAME = "zeros", "gpt-4", "night-shift"
CHAT = {"model": MODEL, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4, "temperature": 0}
CHATS, FINISHED_LINES, KILLED_LINES = 3, 2, 400
WIDTH, VOCABULARY = 64, 257
TIMEOUT_S = 120
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def write_model(folder: Path) -> None:
    folder.mkdir()
    square, vector = [WIDTH, WIDTH], [WIDTH]
    shapes = {"model.embed_tokens": [VOCABULARY, WIDTH], "model.norm": vector}
    shapes |= {f"model.layers.0.self_attn.{name}_proj": square for name in "qkvo"}
    shapes |= {f"model.layers.0.mlp.{name}_proj": square for name in ("gate", "up", "down")}
    shapes |= {f"model.layers.0.{name}_layernorm": vector for name in ("input", "post_attention")}
    tensors, end = {}, 0
    for name, shape in shapes.items():
        start, end = end, end + 2 * math.prod(shape)
        tensors[f"{name}.weight"] = {"dtype": "F16", "shape": shape, "data_offsets": [start, end]}
    header = json.dumps(tensors).encode()
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(end))

    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    letters = [chr(code) for code in [*printable, *range(256, 512 - len(printable))]]
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    by_bytes = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    files = {
        "config.json": {
            "model_type": "llama",
            "hidden_size": WIDTH,
            "intermediate_size": WIDTH,
            "num_hidden_layers": 1,
            "num_attention_heads": 1,
            "num_key_value_heads": 1,
            "rms_norm_eps": 1e-5,
            "vocab_size": VOCABULARY,
            "max_position_embeddings": 2048,
            "tie_word_embeddings": True,
            "eos_token_id": 256,
        },
        "tokenizer.json": {
            "version": "1.0",
            "added_tokens": [{"id": 256, "content": "</s>", "special": True, **flags}],
            "pre_tokenizer": by_bytes,
            "decoder": by_bytes,
            "model": {"type": "BPE", "vocab": {letter: i for i, letter in enumerate(letters)}, "merges": []},
        },
        "tokenizer_config.json": {
            "eos_token": "</s>",
            "chat_template": "{% for m in messages %}{{ m.role }}: {{ m.content }}</s>{% endfor %}assistant: ",
        },
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))


def free_address(kind: socket.SocketKind) -> str:
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def wait_for(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if found := condition():
                return found
        except (urllib.error.URLError, subprocess.CalledProcessError):
            if time.monotonic() > deadline:
                raise
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.1)


class Desk:
    """One machine with `pomona up` on the echo engine."""

    def __init__(self, program: str, folder: Path) -> None:
        self.program, self.key = program, ""
        self.address = free_address(socket.SOCK_STREAM)
        self.variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "POMONA_STATE": str(folder / "state"),
            "POMONA_NODE_NAME": "desk",
            "POMONA_ENGINE": "echo:250",
            "POMONA_MDNS": "false",
            "POMONA_FIRST_MODEL": "none",
            "POMONA_NODE_HTTP": self.address,
            "POMONA_COORDINATOR_HTTP": free_address(socket.SOCK_STREAM),
            "POMONA_QUIC": free_address(socket.SOCK_DGRAM),
            "POMONA_NODE_QUIC": "127.0.0.1:0",
        }

    def run(self, *arguments: str) -> Any:
        command = [self.program, "--json", *arguments]
        done = subprocess.run(command, env=self.variables, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT_S)
        return json.loads(done.stdout) if done.stdout.startswith((b"{", b"[")) else None

    def call(self, path: str, body: bytes | None = None, content_type: str = "application/json") -> Any:
        headers = {"authorization": f"Bearer {self.key}", "content-type": content_type}
        request = urllib.request.Request(f"http://{self.address}{path}", body, headers)
        with OPENER.open(request, timeout=TIMEOUT_S) as response:
            return json.load(response)

    def submit(self, lines: int) -> dict[str, Any]:
        line = {"method": "POST", "url": "/v1/chat/completions", "body": CHAT}
        text = "".join(json.dumps({"custom_id": f"request-{i}", **line}) + "\n" for i in range(lines))
        field = "--part\r\ncontent-disposition: form-data; name="
        form = f'{field}"purpose"\r\n\r\nbatch\r\n{field}"file"; filename="in.jsonl"\r\n\r\n{text}\r\n--part--\r\n'
        file = self.call("/v1/files", form.encode(), "multipart/form-data; boundary=part")["id"]
        job = {"input_file_id": file, "endpoint": line["url"], "completion_window": "24h"}
        return {"id": self.call("/v1/batches", json.dumps(job).encode())["id"], "lines": lines, "input": text}

    def batch(self, job: dict[str, Any]) -> Any:
        return self.call(f"/v1/batches/{job['id']}")


def fill(desk: Desk, version: tuple[int, ...], is_killed: bool) -> dict[str, Any]:
    """Stores what this version can store, and returns what a later one has to find."""
    wait_for(lambda: desk.run("status")["loaded"])
    desk.key = desk.run("key", "create", KEY_NAME)["key"]
    revoked = desk.run("key", "create", "former")["key"]
    desk.run("key", "revoke", "former")
    desk.run("knobs", "set", "batch.window_ms=60")
    has_alias = version >= (0, 2, 0)
    if has_alias:
        desk.run("model", "alias", "gpt-*", MODEL)
    wait_for(lambda: desk.call("/v1/models"))
    answers = [desk.call("/v1/chat/completions", json.dumps(CHAT).encode()) for _ in range(CHATS)]

    jobs = []
    if version >= (0, 3, 0):
        jobs.append(desk.submit(FINISHED_LINES))
        wait_for(lambda: desk.batch(jobs[0])["status"] == "completed")
    # Longer than an endpoint keeps a key's spending to itself.
    time.sleep(15)
    if is_killed:
        jobs.append(desk.submit(KILLED_LINES))
        wait_for(lambda: desk.batch(jobs[1])["pomona"]["lines"]["succeeded"] > 0)
        assert desk.batch(jobs[1])["status"] == "in_progress"
    return {
        "key": desk.key,
        "key_name": KEY_NAME,
        "revoked_key": revoked,
        "digests": desk.run("model", "list")[0]["digests"],
        "alias": ALIAS if has_alias else None,
        "chat": CHAT,
        "answers": answers,
        "jobs": jobs,
    }


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def make(program: str, version: tuple[int, ...], is_killed: bool, archive: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_model(folder / "model")
        desk = Desk(program, folder)
        desk.run("model", "pull", "--name", MODEL, str(folder / "model"))
        # A log in a file would leave its path in the folder.
        process = subprocess.Popen([program, "up"], env=desk.variables, stderr=subprocess.DEVNULL, start_new_session=True)
        try:
            expected = fill(desk, version, is_killed)
        finally:
            if is_killed:
                os.killpg(process.pid, signal.SIGKILL)
            else:
                process.terminate()
            process.wait(TIMEOUT_S)

        (folder / "expected.json").write_text(json.dumps({"date_s": math.ceil(time.time()), **expected}))
        with tarfile.open(archive, "w:gz") as packed:
            for part in ("expected.json", "state"):
                packed.add(folder / part, part, filter=without_owner)


def main() -> None:
    program, name = sys.argv[1:]
    version = tuple(int(number) for number in name.split("."))
    make(program, version, False, Path(__file__).with_name(f"{name}.tar.gz"))
    if version >= (0, 3, 0):
        make(program, version, True, Path(__file__).with_name(f"{name}-killed.tar.gz"))


if __name__ == "__main__":
    main()
