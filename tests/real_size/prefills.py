"""Waits for tokens that a GPU may read twice, and for steps with empty rows: Pomona beside mlx-lm on one simulated Mac.

Each case returns its figures with a sample for each round. Times are those for which the device works.
"""

import contextlib
import http.client
import json
import os
import random
import shutil
import signal
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import crowd
import models
from comparison import peer_variables, run_peer
from crowd import BATCH, PLAIN_STEPS
from node import MODEL, PATIENCE_S, POLL_INTERVAL_S, Json, Node, Product, new_node
from ports import LOOPBACK, reserved_ports
from simulator import Device, Mac, seconds

TITLE = "Qwen3.5-9B"
ROUNDS = 3
MINI, PRO = Mac("M4", 16), Mac("M4 Pro", 48)
QWEN_TEMPLATE = Path(__file__).parents[2] / "node/store/src/tokenizer_gguf/qwen3_5.jinja"
# The device's logits are zero. A draw on the host takes one of the first 20 tokens, of which this one ends an answer.
END_TOKEN = 4
ENDING_ANSWER = {"max_tokens": 200, "top_k": 20, "seed": 3, "logprobs": True}
# Real time without an evaluation, after which the device counts as idle.
QUIET_S = 2
SUB_AGENT = {"x-claude-code-agent-id": "a"}
ANSWERS, ANSWER_TOKENS, PROMPT_TOKENS = 32, 100, 30

Figures = dict[str, list[float]]


@dataclass(frozen=True)
class Work:
    seconds: float
    prefilled_tokens: int
    answers: list[Json]


class Server(Protocol):
    name: str
    device: Device

    def ask(self, bodies: list[Json]) -> list[Json]:
        """Sends the requests at once."""


@dataclass
class Pomona:
    node: Node
    device: Device
    name: str = "Pomona"

    def ask(self, bodies: list[Json]) -> list[Json]:
        if len(bodies) == 1:
            return [self.node.request(crowd.path_of(bodies[0]), bodies[0])]
        with crowd.opened(self.node, bodies) as connections:
            return [json.load(connection.getresponse()) for connection in connections]


@dataclass
class MlxLm:
    process: subprocess.Popen[bytes]
    port: int
    device: Device
    name: str = "mlx-lm"

    def ask(self, bodies: list[Json]) -> list[Json]:
        with contextlib.ExitStack() as stack:
            connections = [http.client.HTTPConnection(LOOPBACK, self.port, timeout=PATIENCE_S) for _ in bodies]
            for connection in connections:
                stack.enter_context(contextlib.closing(connection)).connect()
            self.process.send_signal(signal.SIGSTOP)
            try:
                for connection, body in zip(connections, bodies, strict=True):
                    # A seed would take a request out of the server's batch.
                    sent = {key: value for key, value in body.items() if key != "seed"} | {"model": "default_model"}
                    connection.request("POST", crowd.path_of(body), json.dumps(sent))
            finally:
                self.process.send_signal(signal.SIGCONT)
            return [json.load(connection.getresponse()) for connection in connections]


class Thinker(models.Model):
    """Has Qwen 3.5's template, which drops a tool loop's reasoning at the next question."""

    def write(self, folder: Path) -> None:
        super().write(folder)
        shutil.copy(QWEN_TEMPLATE, folder / "chat_template.jinja")
        (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": END_TOKEN}))


def plain_model() -> models.Model:
    return models.named(TITLE).without_head()


def thinker() -> models.Model:
    return Thinker(**vars(replace(plain_model(), sampling={})))


@contextlib.contextmanager
def pomona(product: Product, mac: Mac, model: models.Model, **variables: str) -> Iterator[Pomona]:
    with new_node(product, mac, **PLAIN_STEPS | variables) as node:
        node.serve(model)
        yield Pomona(node, node.device)


@contextlib.contextmanager
def mlx_lm(product: Product, mac: Mac, model: models.Model) -> Iterator[MlxLm]:
    with tempfile.TemporaryDirectory(prefix="real-size-") as name, reserved_ports(1) as (port,):
        folder, device = Path(name) / "model", Device(mac, Path(name))
        model.write(folder)
        (folder / "config.json").unlink()
        options = ["--model", str(folder), "--host", LOOPBACK, "--port", str(port), "--log-level", "ERROR"]
        command = [sys.executable, "-B", str(Path(__file__).with_name("server_peer.py")), TITLE, *options]
        process = subprocess.Popen(command, env=os.environ | peer_variables(product, device), stderr=subprocess.DEVNULL)
        try:
            server, deadline = MlxLm(process, port, device), time.monotonic() + PATIENCE_S
            while not has_answered(server):
                assert process.poll() is None and time.monotonic() < deadline, "mlx-lm's server has not started"
                time.sleep(POLL_INTERVAL_S)
            yield server
        finally:
            process.kill()
            process.wait()


def has_answered(server: Server) -> bool:
    with contextlib.suppress(ConnectionRefusedError):
        return bool(server.ask([chat("Hi", 1)]))
    return False


def letters(count: int) -> str:
    """A letter is a token."""
    return "".join(random.choices(string.ascii_lowercase, k=count))


def chat(text: str, answer_tokens: int, system: str = "") -> Json:
    messages = [{"role": "system", "content": system}] * bool(system) + [{"role": "user", "content": text}]
    return {"model": MODEL, "messages": messages, "max_tokens": answer_tokens, "temperature": 0}


def prefilled_tokens(answer: Json) -> int:
    if "pomona" in answer:
        return sum(one["prompt_tokens"] - one["cached_tokens"] for one in answer["pomona"])
    return answer["usage"]["prompt_tokens"] - answer["usage"]["prompt_tokens_details"]["cached_tokens"]


def measure(server: Server, bodies: list[Json]) -> Work:
    server.device.take_evaluations()
    answers = server.ask(bodies)
    assert all("usage" in answer for answer in answers), answers
    return Work(seconds(server.device.take_evaluations()), sum(map(prefilled_tokens, answers)), answers)


def idle_work_s(device: Device) -> float:
    """Waits until the device rests, and returns the time for which it has worked since the last measurement."""
    total_s, deadline = 0.0, time.monotonic() + PATIENCE_S
    while True:
        time.sleep(QUIET_S)
        evaluations = device.take_evaluations()
        if not evaluations:
            return total_s
        total_s += seconds(evaluations)
        assert time.monotonic() < deadline, "the device never rests"


def add(figures: Figures, name: str, work: Work) -> None:
    figures.setdefault(f"{name}, s", []).append(work.seconds)
    figures.setdefault(f"{name}, tokens", []).append(work.prefilled_tokens)


def beside_peer(product: Product, mac: Mac, model: models.Model, one_round: Callable[[Server, Figures], None]) -> Figures:
    figures: Figures = {}
    for start in (pomona, mlx_lm):
        with start(product, mac, model) as server:
            for _ in range(ROUNDS):
                one_round(server, figures)
    return figures


def sub_agents(server: Server, figures: Figures) -> None:
    def four(fields: Json) -> Work:
        system = letters(13_000)
        return measure(server, [chat(letters(300), 50, system) | fields for _ in range(4)])

    add(figures, server.name, four({}))
    if isinstance(server, Pomona):
        add(figures, "base", four(BATCH))


def four_choices(server: Server, figures: Figures) -> None:
    body = chat(letters(4000), 50)
    if isinstance(server, Pomona):
        add(figures, server.name, measure(server, [body | {"n": 4}]))
        add(figures, "base", measure(server, [chat(letters(4000), 50)]))
    else:
        # The peer ignores `n`.
        add(figures, server.name, measure(server, [body] * 4))


def tool_loop(server: Server, calls: int, result_tokens: int) -> tuple[Json, float]:
    """Runs a loop that ends in text. Returns its request with that answer, and the loop's time."""
    function = {"name": "read", "description": letters(2000), "parameters": {"type": "object", "properties": {}}}
    body = chat(letters(200), 1) | {"tools": [{"type": "function", "function": function}], "temperature": 1}
    body["chat_template_kwargs"] = {"enable_thinking": False}
    loop_s = measure(server, [body | {"temperature": 0}]).seconds
    for nth in range(calls):
        call = {"id": f"c{nth}", "type": "function", "function": {"name": "read", "arguments": "{}"}}
        body["messages"] += [
            {"role": "assistant", "content": "", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": letters(result_tokens)},
        ]
        # The peer's answer ends at its length.
        last = ENDING_ANSWER if isinstance(server, Pomona) else {"max_tokens": 20, "temperature": 0}
        work = measure(server, [body | (last if nth == calls - 1 else {"temperature": 0})])
        loop_s += work.seconds

    text = work.answers[0]["choices"][0]["message"]["content"]
    assert text, work.answers
    body["messages"].append({"role": "assistant", "content": text})
    return body | {"temperature": 0}, loop_s


def next_question(server: Server, figures: Figures) -> None:
    body, _ = tool_loop(server, 5, 4000)
    idle_work_s(server.device)
    body["messages"].append({"role": "user", "content": letters(100)})
    add(figures, server.name, measure(server, [body]))


def second_question(server: Server, figures: Figures) -> None:
    document = letters(7000)
    first, second = (measure(server, [chat(f"{document}\n\n{letters(40)}", 1)]) for _ in range(2))
    add(figures, server.name, second)
    if isinstance(server, Pomona):
        add(figures, "base", first)


def many_answers(product: Product, *, is_list: bool) -> Figures:
    def body(prompt: str | list[str]) -> Json:
        return {"model": MODEL, "prompt": prompt, "max_tokens": ANSWER_TOKENS, "temperature": 0}

    figures: Figures = {}
    load = {"prompts": [PROMPT_TOKENS] * ANSWERS, "answers": [ANSWER_TOKENS] * ANSWERS, "fixed_tokens": 0, "is_greedy": True}
    with pomona(product, MINI, plain_model()) as server:
        for _ in range(ROUNDS):
            prompts = [letters(PROMPT_TOKENS) for _ in range(ANSWERS)]
            work = measure(server, [body(prompts)] if is_list else [body(prompt) for prompt in prompts])
            assert sum(answer["usage"]["completion_tokens"] for answer in work.answers) == ANSWERS * ANSWER_TOKENS
            add(figures, server.name, work)

            (start, end), log = run_peer(product, MINI, "batch_peer.py", [TITLE, json.dumps(load)])
            add(figures, MlxLm.name, Work(seconds(log[start:end]), ANSWERS * PROMPT_TOKENS, []))
    return figures


def written_bytes(process: int) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{process}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def ended_sub_agents(product: Product) -> Figures:
    """The cost of prewarmings that no question follows, with the disk cache."""
    figures: Figures = {}
    for name, headers in [("marked", SUB_AGENT), ("unmarked", {})] * ROUNDS:
        with pomona(product, MINI, thinker(), POMONA_DISK_CACHE_MIB="8192") as server:
            server.node.headers = headers
            engine = server.node.engine_pid()
            before, loops_s, idle_s = written_bytes(engine), 0.0, 0.0
            for _ in range(4):
                loops_s += tool_loop(server, 2, 2000)[1]
                idle_s += idle_work_s(server.device)
            # A conversation's last state is written after 50 idle seconds.
            server.node.idle(60)
            idle_s += idle_work_s(server.device)
            samples = {"loops, s": loops_s, "afterwards, s": idle_s, "written, MB": (written_bytes(engine) - before) / 1e6}
        for figure, sample in samples.items():
            figures.setdefault(f"{name}: {figure}", []).append(sample)
    return figures


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    random.seed(0)
    return {
        "sub-agents": partial(beside_peer, product, PRO, plain_model(), sub_agents),
        "four choices": partial(beside_peer, product, PRO, plain_model(), four_choices),
        "next question": partial(beside_peer, product, MINI, thinker(), next_question),
        "second question": partial(beside_peer, product, MINI, plain_model(), second_question),
        "32 requests": partial(many_answers, product, is_list=False),
        "32 prompts": partial(many_answers, product, is_list=True),
        "ended loops": partial(ended_sub_agents, product),
    }
