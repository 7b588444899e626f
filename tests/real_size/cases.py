"""Behaviour of the engine that shows only at real size. Each case returns the figures that it has seen."""

import itertools
import json
import re

import agent
import models
from node import MODEL, WITHOUT_DISK_CACHE, Node, Product, new_node
from simulator import (
    Evaluation,
    Mac,
    idle_waits,
    longest_slice_s,
    median_chunk,
    new_score_bytes,
    seconds,
)

DENSE = "Qwen3.5-27B"
EXPERTS = "Qwen3.5-35B-A3B"
CODER = "Qwen3-Coder-30B-A3B"
MIN_EXPERT_CHUNK = 1024
# Bounds for a lone turn of the 35B-A3B. Some idle waits remain, for instance to grow the KV row.
MAX_IDLE_WAITS = 60
MAX_SCORE_RATIO = 2
# Longest waits of an editor beside a long prefill, in multiples of the default `engine.slice_ms`. A layer of a prompt
# that runs alone may take four. Otherwise the engine aims at one by the mean of all layers, and attention takes longer.
SLICE_S = 0.030
MAX_WAIT_S = 4 * SLICE_S
MAX_CONTENDED_SLICE_S = 2 * SLICE_S
MAX_LAST_STEP_ROWS = 16


def main_job(product: Product) -> str:
    """`pomona up` with defaults, idle minutes until a trial has ended, and an agent's turns."""
    with new_node(product, Mac("M4 Pro", 32)) as node:
        node.serve(models.named(DENSE))
        pending = pending_trials(node)

        def has_tuned() -> bool:
            node.idle(120)
            return pending_trials(node) != pending

        # The node's permission to tune comes in real time, so it may miss the first two minutes.
        node.wait_until("a trial has ended", has_tuned)
        measured = len(pending) - len(pending_trials(node))
        turns = agent.serve_turns(node)
        assert node.log().count("engine is starting") == 1, "the engine was restarted"
        return f"{measured} of {len(pending)} variants measured; {turns}"


def serves_an_agent(product: Product, title: str) -> str:
    """`pomona up` with defaults, the model's sampling values included."""
    model = models.named(title)
    with new_node(product, Mac("M4 Pro", 32)) as node:
        node.serve(model)
        agent.assert_sampling_is_in_force(node, model)
        turns = agent.serve_turns(node)
        assert node.log().count("engine is starting") == 1, "the engine was restarted"
        return turns


def weights_are_counted_once(product: Product, memory_gib: int, min_context: int) -> str:
    with new_node(product, Mac("M4 Pro", memory_gib), **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(DENSE))
        context = node.usable_context()
        assert context >= min_context, f"the usable context is {context:,}"
        return f"context of {context:,}"


def embedding_gemma_embeds_on_m5(product: Product) -> str:
    """Its heads of 256 in f32 cannot use M5's own prompt kernel."""
    with new_node(product, Mac("M5", 16)) as node:
        models.write_embedding_gemma(node.folder / "source")
        node.command("model", "pull", str(node.folder / "source"), "--name", MODEL)
        node.start()
        node.usable_context()
        lengths = (4, 20, 200, 2000)
        for tokens in lengths:
            node.request("/v1/embeddings", {"model": MODEL, "input": "a" * tokens})
        return f"inputs of {lengths} tokens"


def experts_get_large_chunks(product: Product, context: int) -> str:
    """MLX multiplies whole tiles of 16 rows for each expert, so small chunks waste most of their work.

    The slices of a lone turn must also keep the GPU busy, and their score matrices must reuse buffers.
    """
    # A trial that wins would hide a slow default.
    with new_node(product, Mac("M4 Pro", 32), POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(EXPERTS))
        history = [1] * context
        node.complete(history)
        # Requests of the start may have met, and must not affect this turn.
        node.idle(61)
        alone = agent.prefill_turn(node, history)
        history = [2] * context
        node.complete(history)
        agent.let_requests_meet(node, second_is_editors=True)
        contended = agent.prefill_turn(node, history)
    chunks = [median_chunk(turn, models.SHAPES[EXPERTS]["num_experts_per_tok"]) for turn in (alone, contended)]
    slices_s = [longest_slice_s(before_last_step(turn)) for turn in (alone, contended)]
    longest_s = max(longest_slice_s(turn) for turn in (alone, contended))
    score_ratio = new_score_bytes(alone) / peer_score_bytes(EXPERTS, context)
    figures = (
        f"alone chunks of {chunks[0]:,} in modelled slices of up to {slices_s[0] * 1000:.0f} ms, "
        f"{idle_waits(alone)} idle waits, and {score_ratio:.1f} times mlx-lm's new memory for scores; "
        f"after an editor's request {chunks[1]:,} and {slices_s[1] * 1000:.0f} ms; "
        f"with the last step {longest_s * 1000:.0f} ms"
    )
    assert min(chunks) >= MIN_EXPERT_CHUNK, figures
    assert longest_s <= MAX_WAIT_S, figures
    assert slices_s[1] <= MAX_CONTENDED_SLICE_S, figures
    assert idle_waits(alone) <= MAX_IDLE_WAITS or context > 12_000, figures
    assert score_ratio <= MAX_SCORE_RATIO, figures
    return figures


def before_last_step(prefill: list[Evaluation]) -> list[Evaluation]:
    """Leaves out the prompt's last few tokens. Their step is not sliced, and would hide the slices of the chunks.

    Only that step may run all layers at once, so it has the most launches. A chunk that has as many was not sliced.
    """
    last = prefill.index(max(prefill, key=lambda evaluation: evaluation.launches))
    rows = max(evaluation.chunk_rows for evaluation in prefill[last:])
    assert rows <= MAX_LAST_STEP_ROWS, f"a chunk of {rows:,} tokens was not sliced"
    return prefill[:last]


def peer_score_bytes(title: str, context: int) -> int:
    """mlx-lm's layers share one matrix of bf16 in each of a turn's two chunks."""
    chunk = agent.MEASURED_TURN_TOKENS // 2
    return sum(models.SHAPES[title]["num_attention_heads"] * chunk * (context + end) * 2 for end in (chunk, 2 * chunk))


def only_an_editor_keeps_chunks_small(product: Product) -> str:
    """An agent's own side request must not slow its next turn down."""
    with new_node(product, Mac("M4 Pro", 32), POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(DENSE))
        tokens = itertools.count(10)

        def prefill() -> list[Evaluation]:
            """A new prompt of about 8 modelled seconds, in whole chunks and a last step of 16 tokens."""
            node.device.take_evaluations()
            node.complete([next(tokens)] * (1024 + 16))
            return node.device.take_evaluations()

        def has_met_briefly() -> bool:
            """The steps until a cancellation arrives depend on this machine, and must not use up the minute."""
            node.device.take_evaluations()
            agent.let_requests_meet(node, second_is_editors=True)
            return seconds(node.device.take_evaluations()) < 10

        # Lets the engine measure the model's speed.
        prefill()
        node.wait_until("requests have met briefly", has_met_briefly)
        node.idle(31)
        after_editor = prefill()

        node.idle(30)
        alone = prefill()

        agent.let_requests_meet(node, second_is_editors=False)
        after_agent = prefill()

    full, of_agent, of_editor = (max(one.chunk_rows for one in turn) for turn in (alone, after_agent, after_editor))
    slice_s = longest_slice_s(before_last_step(after_editor))
    figures = (
        f"chunks of {of_agent:,} at once after an agent's request; half a minute after an editor's {of_editor:,} "
        f"in modelled slices of up to {slice_s * 1000:.0f} ms, and after a minute {full:,}"
    )
    assert of_editor < full <= of_agent, figures
    assert slice_s <= MAX_CONTENDED_SLICE_S, figures
    return figures


def weights_are_wired(product: Product) -> str:
    """They take a third of the GPU's memory here."""
    model = models.named(DENSE)
    with new_node(product, Mac("M4 Pro", 64), **WITHOUT_DISK_CACHE) as node:
        node.serve(model)
        node.device.take_evaluations()
        share = node.device.wired_bytes / (model.tensors.bytes + model.head.bytes)
    figures = f"{share:.0%} of the weights' files are wired"
    assert 0.99 <= share <= 1.01, figures
    return figures


def wiring_is_renewed(product: Product) -> str:
    """By public reports macOS unwires weights after two idle seconds. A user's own interval stays."""

    def interval_ms(**variables: str) -> int:
        with new_node(product, Mac("M4 Pro", 32), **variables) as node:
            node.start()
            node.device.take_evaluations()
            assert node.device.wired_bytes > 0, "nothing is wired"
            return node.device.residency_refresh_ms

    intervals = (interval_ms(), interval_ms(MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS="250"))
    figures = f"an interval of {intervals[0]} ms by default, and of {intervals[1]} ms if the user sets 250"
    assert intervals == (1000, 250), figures
    return figures


def a_long_conversation_does_not_starve_the_tuner(product: Product) -> str:
    """Trials of attention need the KV memory that an ended conversation holds."""
    # Four of the 27B's 64 layers with a sixteenth of its KV budget on 32 GB, since the KV is written to disk.
    model = models.of_shape(models.SHAPES[DENSE] | {"num_hidden_layers": 4}).without_head()
    with new_node(product, Mac("M4 Pro", 32), POMONA_KV_BUDGET_MIB="320") as node:
        node.serve(model)
        node.complete([2] * 45_000)
        pending = pending_trials(node)

        def has_measured_all() -> bool:
            node.idle(60)
            return not pending_trials(node)

        node.wait_until("all variants are measured", has_measured_all)
        return f"measured after the conversation: {', '.join(pending)}"


def pending_trials(node: Node) -> list[str]:
    files = (path for path in (node.state / "tuning").iterdir() if re.fullmatch(r"[0-9a-f]+\.json", path.name))
    records = (json.loads(path.read_text()) for path in files)
    return [variant for record in records if MODEL in record["models"] for variant in record["pending"]]
