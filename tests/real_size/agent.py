"""The requests of a coding agent."""

import itertools
import re
from dataclasses import dataclass

from models import Model, token_ids
from node import MODEL, Node
from simulator import Evaluation

FIRST_PROMPT_TOKENS = 13_000
NEXT_TURNS = 2
TOOL_RESULT_TOKENS = 2_000
ANSWER_TOKENS = 16
# Recurrent and windowed models resume at the end of the last message, and prefill the answer's opening again.
MAX_REPEATED_TOKENS = len("<assistant>")
MEASURED_TURN_TOKENS = 4_096


@dataclass(frozen=True)
class Turn:
    prompt_tokens: int
    cached_tokens: int
    product_rows: int


def serve_turns(node: Node) -> str:
    """Sends a first prompt and further turns, which may prefill only their new tokens."""
    messages = [{"role": "system", "content": "s" * FIRST_PROMPT_TOKENS}, {"role": "user", "content": "Mend the test."}]
    turns: list[Turn] = []
    for _ in range(1 + NEXT_TURNS):
        node.device.take_evaluations()
        body = {"model": MODEL, "messages": messages, "max_tokens": ANSWER_TOKENS}
        answer = node.request("/v1/chat/completions", body)
        usage = answer["usage"]
        assert usage["completion_tokens"] == ANSWER_TOKENS, answer
        rows = sum(evaluation.product_rows for evaluation in node.device.take_evaluations())
        turns.append(Turn(usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"], rows))
        messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"]})
        messages.append({"role": "user", "content": "r" * TOOL_RESULT_TOKENS})
    for previous, turn in itertools.pairwise(turns):
        assert turn.cached_tokens >= previous.prompt_tokens - MAX_REPEATED_TOKENS, turns
        # The device's own count, which would show a prefill that the reported usage hides.
        assert turn.product_rows < turns[0].product_rows / 2, turns
    return "turns prefill " + ", ".join(f"{turn.prompt_tokens - turn.cached_tokens:,}" for turn in turns)


def prefill_turn(node: Node, history: list[int]) -> list[Evaluation]:
    """Appends a turn to a history that the node has cached, and returns the evaluations of its prefill."""
    node.device.take_evaluations()
    cached = len(history)
    # A greedy answer is always token 0.
    history += [0] + [history[0]] * (MEASURED_TURN_TOKENS - 1)
    usage = node.complete(history)["usage"]
    assert usage["prompt_tokens_details"]["cached_tokens"] >= cached, usage
    return node.device.take_evaluations()


def answer(node: Node, history: list[int], tokens: int) -> list[Evaluation]:
    """Appends a short question and its answer, drawn with the model's defaults, and returns their evaluations."""
    node.device.take_evaluations()
    history.append(1)
    reply = node.request("/v1/completions", {"model": MODEL, "prompt": history, "max_tokens": tokens, "seed": 0})

    # A draw on the device gives token 0. One on the host gives any token within the cut-off, since all logits are 0.
    drawn = token_ids(reply["choices"][0]["text"])
    assert len(drawn) == tokens, reply
    history += drawn
    return node.device.take_evaluations()


def assert_sampling_is_in_force(node: Node, model: Model) -> None:
    shown = node.command("model", "sampling", MODEL)
    for name, value in model.sampling.items():
        assert re.search(rf"{name}\s+{value:g}\s", shown), shown


def let_requests_meet(node: Node, *, second_is_editors: bool) -> None:
    """Sends a request while an agent's runs. After an editor's, the engine keeps slices short for a minute."""
    body = {"model": MODEL, "prompt": [9], "max_tokens": 20_000, "temperature": 0, "stream": True}
    # The engine takes a request that is marked as interactive for an editor's, and an unmarked one for an agent's.
    mark = {"service_tier": "priority"} if second_is_editors else {}
    with node.open("/v1/completions", body) as running:
        running.readline()
        node.request("/v1/completions", {"model": MODEL, "prompt": [8], "max_tokens": 1, "temperature": 0} | mark)

    # Follows the cancellation, so the device's log has none of the stream's steps after it.
    node.complete([7], tokens=8)
