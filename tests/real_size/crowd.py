"""Many requests that reach a node's engine together."""

import contextlib
import http.client
import json
import random
import string
import time
from collections.abc import Iterator
from dataclasses import dataclass

import models
from node import MODEL, PATIENCE_S, WITHOUT_DISK_CACHE, Json, Node, Product, new_node
from ports import LOOPBACK
from simulator import Evaluation, Mac

BATCH = {"service_tier": "flex"}
# The device accepts every draft, and its trials cannot tell how fast a kernel is. Its answers would look like loops.
PLAIN_STEPS = {"POMONA_SPECULATION": "false", "POMONA_TUNE": "false", "POMONA_LOOP_GUARD": "false"} | WITHOUT_DISK_CACHE
# Time for the way from the endpoint to the engine's socket. A request that takes longer joins the others later.
FORWARDING_S = 0.3


@dataclass(frozen=True)
class Served:
    answers: list[Json]
    evaluations: list[Evaluation]

    @property
    def accountings(self) -> list[Json]:
        return [answer["pomona"][0] for answer in self.answers]

    def total(self, field: str) -> int:
        return sum(accounting[field] for accounting in self.accountings)


class Prompts:
    """Makes requests that share only their fixed text. A letter is a token."""

    def __init__(self) -> None:
        self._random = random.Random(0)

    def completion(self, prompt_tokens: int, answer_tokens: int) -> Json:
        prompt = [self._random.randrange(1, 90) for _ in range(prompt_tokens)]
        return {"model": MODEL, "prompt": prompt, "max_tokens": answer_tokens, "seed": 0}

    def line(self, fixed_tokens: int, own_tokens: int, answer_tokens: int) -> Json:
        text = "i" * fixed_tokens + "".join(self._random.choices(string.ascii_lowercase, k=own_tokens))
        messages = [{"role": "user", "content": text}]
        return {"model": MODEL, "messages": messages, "max_tokens": answer_tokens, "seed": 0} | BATCH


@contextlib.contextmanager
def serving(product: Product, title: str, mac: Mac) -> Iterator[Node]:
    with new_node(product, mac, **PLAIN_STEPS) as node:
        node.serve(models.named(title))
        yield node


def path_of(body: Json) -> str:
    return "/v1/chat/completions" if "messages" in body else "/v1/completions"


@contextlib.contextmanager
def opened(node: Node, bodies: list[Json]) -> Iterator[list[http.client.HTTPConnection]]:
    """Sends the requests, and cancels those that have not ended at the exit."""
    with contextlib.ExitStack() as stack:
        connections = []
        awaited = node.metric("pomona_requests_total") + len(bodies)
        with node.engine_held():
            for body in bodies:
                connection = http.client.HTTPConnection(LOOPBACK, node.port, timeout=PATIENCE_S)
                connections.append(stack.enter_context(contextlib.closing(connection)))
                connection.request("POST", path_of(body), json.dumps(body), {"content-type": "application/json"})

            node.wait_until("all requests are admitted", lambda: node.metric("pomona_requests_total") >= awaited)
            time.sleep(FORWARDING_S)
        yield connections


def serve(node: Node, bodies: list[Json]) -> Served:
    node.device.take_evaluations()
    with opened(node, bodies) as connections:
        answers = [json.load(connection.getresponse()) for connection in connections]

    for answer, body in zip(answers, bodies, strict=True):
        assert answer.get("usage", {}).get("completion_tokens") == body["max_tokens"], answer
    return Served(answers, node.device.take_evaluations())
