"""A proxy between an agent and Pomona. It selects each request's reply, and keeps the exchanges."""

import contextlib
import http.server
import json
import threading
from collections.abc import Iterator

from ports import LOOPBACK

from days import Step
from endpoint import PATIENCE_S, Endpoint, Exchange, Json

TRANSPORT_HEADERS = ("host", "content-length", "content-type", "accept-encoding", "connection")
CALLS = ("function_call", "custom_tool_call")


class Director(http.server.ThreadingHTTPServer):
    def __init__(self, endpoint: Endpoint, steps: list[Step]) -> None:
        super().__init__((LOOPBACK, 0), Handler)
        self.url = f"http://{LOOPBACK}:{self.server_port}"
        self.endpoint = endpoint
        self.remaining = list(steps)
        self.exchanges: list[Exchange] = []
        self.failures: list[str] = []
        self.turn = threading.Condition()

    def answer(self, path: str, body: Json, headers: dict[str, str]) -> bytes:
        """Answers concurrent requests in the script's order, so that the same ones are earlier in every run."""
        news = json.dumps(since_last_answer(body))
        with self.turn:
            step = next((step for step in self.remaining if step.cue in news), None)
            assert step, f"no step expects {path} with {news[-3000:]}"
            is_next = self.turn.wait_for(lambda: self.remaining[:1] == [step], PATIENCE_S)
            assert is_next, f"{step.name} came out of turn"
            self.remaining.remove(step)
            self.turn.notify_all()
            self.exchanges.append(self.endpoint.ask(step, path, body, headers))
            return self.exchanges[-1].stream


class Handler(http.server.BaseHTTPRequestHandler):
    server: Director

    def do_GET(self) -> None:
        """Codex asks for its catalogue of models."""
        self.reply(*self.server.endpoint.get(self.path), "application/json")

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        headers = {name: value for name, value in self.headers.items() if name.lower() not in TRANSPORT_HEADERS}
        try:
            stream = self.server.answer(self.path, body, headers)
        except AssertionError as failure:
            self.server.failures.append(str(failure))
            self.send_error(http.HTTPStatus.BAD_REQUEST)
            return
        self.reply(http.HTTPStatus.OK, stream, "text/event-stream")

    def reply(self, status: int, data: bytes, kind: str) -> None:
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def since_last_answer(body: Json) -> list[Json]:
    items = body.get("messages") or body.get("input", [])
    answers = [nth for nth, item in enumerate(items) if item.get("role") == "assistant" or item.get("type") in CALLS]
    return items[max(answers, default=-1) + 1 :]


@contextlib.contextmanager
def direct(endpoint: Endpoint, steps: list[Step]) -> Iterator[Director]:
    """Fails unless the agent asks for exactly these steps."""
    with Director(endpoint, steps) as director:
        threading.Thread(target=director.serve_forever, daemon=True).start()
        try:
            yield director
        finally:
            director.shutdown()
            assert not director.failures, "\n".join(director.failures)
    assert not director.remaining, f"the agent left out {[step.name for step in director.remaining]}"
