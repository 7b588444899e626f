"""Checks in counts of tokens that the device reads no text twice while a client waits, and that steps are full."""

import json

import crowd
import prefills
from crowd import PLAIN_STEPS
from node import MODEL, Json, Product, new_node
from prefills import (
    MINI,
    SUB_AGENT,
    Pomona,
    chat,
    idle_work_s,
    letters,
    measure,
    plain_model,
    thinker,
    tool_loop,
)

PREWARMED = "prewarmed the next prompt"
LOOP_TOKENS = 2000
# The template's marks around a request's own text.
MARK_TOKENS = 100


def common_text_is_prefilled_once(product: Product) -> str:
    with prefills.pomona(product, MINI, plain_model()) as server:
        system, document = letters(3000), letters(3000)
        sub_agents = measure(server, [chat(letters(100), 5, system) for _ in range(4)]).prefilled_tokens
        choices = measure(server, [chat(letters(3000), 5) | {"n": 4}]).prefilled_tokens
        _, second = (measure(server, [chat(f"{document} {letters(40)}", 1)]).prefilled_tokens for _ in range(2))

    assert sub_agents <= 3000 + 4 * (100 + MARK_TOKENS), sub_agents
    assert choices <= 3000 + 2 * MARK_TOKENS, choices
    assert second <= 256 + MARK_TOKENS, second
    return f"four sub-agents {sub_agents:,} tokens, four choices {choices:,}, a second question {second}"


def plain_requests_run_as_fast_as_batch_ones(product: Product) -> str:
    def body(prompt: str | list[str]) -> Json:
        return {"model": MODEL, "prompt": prompt, "max_tokens": 100, "temperature": 0}

    with prefills.pomona(product, MINI, plain_model()) as server:
        batch = measure(server, [body(letters(30)) | crowd.BATCH for _ in range(32)]).seconds
        plain = measure(server, [body(letters(30)) for _ in range(32)]).seconds

    assert plain <= 1.2 * batch, (plain, batch)
    return f"{plain:.1f} s against {batch:.1f} s"


def ask_next_question(server: Pomona, body: Json) -> int:
    body["messages"].append({"role": "user", "content": "And then?"})
    return measure(server, [body]).prefilled_tokens


def the_next_question_is_prewarmed_and_not_billed(product: Product) -> str:
    with prefills.pomona(product, MINI, thinker()) as server:
        node, requests = server.node, server.node.metric("pomona_requests_total")
        body, _ = tool_loop(server, 2, LOOP_TOKENS // 2)
        node.wait_until("the prewarming has ended", lambda: PREWARMED in node.log())
        prefilled = ask_next_question(server, body)
        assert node.metric("pomona_requests_total") == requests + 4

        node.headers = SUB_AGENT
        body, _ = tool_loop(server, 2, LOOP_TOKENS // 2)
        idle_work_s(server.device)
        assert ask_next_question(server, body) > LOOP_TOKENS, "a sub-agent's loop was prewarmed"

    assert prefilled <= 2 * MARK_TOKENS, prefilled
    return f"{prefilled} tokens after a loop of {LOOP_TOKENS:,}"


def a_laptop_prewarms_only_on_mains_and_cool(product: Product) -> str:
    states: list[Json] = [{"on_battery": True}, {"thermal": "serious"}, {}]
    for readings in states:
        with new_node(product, MINI, **PLAIN_STEPS) as node:
            node.sense(has_battery=True, **readings)
            node.serve(thinker())
            server = Pomona(node, node.device)
            body, _ = tool_loop(server, 2, LOOP_TOKENS // 2)
            if readings:
                idle_work_s(server.device)
                assert ask_next_question(server, body) > LOOP_TOKENS, f"prewarmed with {json.dumps(readings)}"
            else:
                node.wait_until("the prewarming has ended", lambda: PREWARMED in node.log())
    return "not on battery, and not when hot"
