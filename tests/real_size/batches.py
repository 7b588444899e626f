"""What gets into the steps of many requests at real size. Each case returns the figures that it has seen."""

import itertools
import json
import math
import statistics

import crowd
from batch_comparison import FIXED_TOKENS, WITH_SCHEMA
from cases import EXPERTS
from crowd import BATCH, Prompts
from node import Node, Product
from simulator import Evaluation, Mac, seconds, sorted_values
from work import SMALL

# The smallest Mac for the 9B.
BASE_MAC = Mac("M4", 16)
TILE_ROWS = 32
BASE_SLOTS = 10
MAX_PADDING = 0.08
MAX_BURST_FACTOR = 1.1
MAX_TOKEN_GAP_S = 1
# A row that joins others whose next step is queued already has one step without them. This is 0.3 % of the time.
MAX_COPIED_BYTES = 3e9


def drawing(evaluations: list[Evaluation]) -> list[Evaluation]:
    """The evaluations that end with a draw on the device, for a model with `top_k` and without experts."""
    return [evaluation for evaluation in evaluations if evaluation.sorted_values > 0]


def a_job_fills_its_tiles(product: Product) -> str:
    """Steps of answers have a whole tile of rows, and answers that ride with prompts begin no further one."""
    prompts = Prompts()
    with crowd.serving(product, SMALL, BASE_MAC) as node:
        served = crowd.serve(node, [prompts.completion(150, 64) | BATCH for _ in range(TILE_ROWS)])
        with node.on_battery():
            node.wait_until("batch has its base slots", lambda: node.batch_slots() == BASE_SLOTS)
        node.wait_until("batch has all its slots", lambda: node.batch_slots() == TILE_ROWS)

    rows = max(step.chunk_rows for step in drawing(served.evaluations) if step.chunk_rows <= TILE_ROWS)
    chunks = [step for step in served.evaluations if step.chunk_rows > TILE_ROWS]
    tiled = sum(step.product_rows * math.ceil(step.chunk_rows / TILE_ROWS) * TILE_ROWS / step.chunk_rows for step in chunks)
    padding = tiled / sum(step.product_rows for step in chunks) - 1

    figures = f"steps of up to {rows} answers; tiles add {padding:.1%} to chunks"
    assert rows == TILE_ROWS and padding <= MAX_PADDING, figures
    return figures


def fixed_text_is_prefilled_once(product: Product) -> str:
    """Also in a job with a schema, which follows each line's own text."""
    prompts, seen = Prompts(), []
    with crowd.serving(product, SMALL, BASE_MAC) as node:
        for fields, fixed_tokens in (({}, FIXED_TOKENS), (WITH_SCHEMA, 2 * FIXED_TOKENS)):
            served = crowd.serve(node, [prompts.line(fixed_tokens, 40, 2) | fields for _ in range(12)])
            seen.append(sum(accounting["cached_tokens"] < fixed_tokens for accounting in served.accountings))

    figures = f"of 12 lines, {seen[0]} prefill their fixed text, and {seen[1]} with a schema"
    assert seen == [1, 1], figures
    return figures


def a_burst_is_batched(product: Product) -> str:
    prompts = Prompts()
    with crowd.serving(product, SMALL, BASE_MAC) as node:
        as_batch = crowd.serve(node, [prompts.completion(1024, 128) | BATCH for _ in range(8)]).evaluations
        burst = crowd.serve(node, [prompts.completion(1024, 128) for _ in range(8)]).evaluations

    ends = itertools.accumulate(evaluation.seconds for evaluation in burst)
    draws = [end for end, evaluation in zip(ends, burst, strict=True) if evaluation.sorted_values > 0]
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(draws))
    factor = seconds(burst) / seconds(as_batch)

    figures = f"{factor:.2f} times as long as in the batch class, with up to {gap_s:.2f} modelled s between tokens"
    assert factor <= MAX_BURST_FACTOR and gap_s <= MAX_TOKEN_GAP_S, figures
    return figures


def one_row_leaves_the_others_draws_on_the_device(product: Product) -> str:
    prompts = Prompts()
    with crowd.serving(product, SMALL, BASE_MAC) as node:

        def sorted_beside(others: list[dict[str, int]]) -> int:
            bodies = [prompts.completion(8, 24) | fields for fields in [{}] * 9 + others]
            return sorted_values(crowd.serve(node, bodies).evaluations)

        alone, beside = sorted_beside([]), sorted_beside([{"logprobs": 1}])

    figures = f"the device sorts {alone:,} values for nine rows, and {beside:,} beside one with log-probabilities"
    assert math.isclose(alone, beside, rel_tol=0.1) and alone > 0, figures
    return figures


def no_step_copies_the_states_of_waiting_rows(product: Product) -> str:
    prompts = Prompts()
    with crowd.serving(product, EXPERTS, Mac("M4", 32)) as node:
        evaluations = crowd.serve(node, [prompts.completion(400, 16) for _ in range(16)]).evaluations

    copied = sum(evaluation.copied_bytes for evaluation in evaluations)
    figures = f"sixteen users cause {copied / 1e9:.1f} GB of copies"
    assert copied <= MAX_COPIED_BYTES, figures
    return figures


def ten_batch_rows_join_few_of_an_editors_steps(product: Product) -> str:
    prompts = Prompts()
    with crowd.serving(product, SMALL, BASE_MAC) as node:
        # The job's first turns finish the step of all its rows that the editor has interrupted.
        by_default = rows_beside_editor(node, prompts, 200)

        node.command("knobs", "set", "batch.step_share=100")
        node.wait_until("the engine has the share", lambda: node.batch_knob("step_share") == 100)
        at_full_share = rows_beside_editor(node, prompts, 32)

    of_job = [rows for rows in by_default if rows > 1]
    figures = f"steps of {of_job} rows among {len(by_default)}, and mostly {statistics.mode(at_full_share)} rows at a share of 100"
    # The editor's row is missing from a step if the engine had queued that row ahead.
    assert 0 < len(of_job) <= len(by_default) // 10 and min(of_job) >= BASE_SLOTS, figures
    assert statistics.mode(at_full_share) == BASE_SLOTS + 1, figures
    return figures


def rows_beside_editor(node: Node, prompts: Prompts, tokens: int) -> list[int]:
    """Returns the rows of each step during an editor's answer beside a job. The answer must cause no copy."""
    job = [prompts.completion(8, 1000) | BATCH | {"stream": True} for _ in range(TILE_ROWS)]
    with crowd.opened(node, job) as connections:
        streams = [connection.getresponse() for connection in connections]
        for stream in streams:
            next(line for line in stream if line.startswith(b"data:"))
        node.device.take_evaluations()
        with node.open("/interactive/v1/completions", prompts.completion(20, tokens)) as response:
            (accounting,) = json.load(response)["pomona"]
        evaluations = node.device.take_evaluations()

    rows = [step.chunk_rows for step in drawing(evaluations) if step.chunk_rows <= BASE_SLOTS + 1]
    copied = sum(step.copied_bytes for step in evaluations)
    assert len(rows) >= accounting["completion_tokens"] - 1 and copied == 0, f"{len(rows)} steps, {copied:,} bytes of copies"
    return rows
