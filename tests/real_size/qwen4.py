"""Qwen 4 at its inferred size, with its n-gram table as a sparse file. Each case returns the figures that it has seen."""

import random
import re
import time
from pathlib import Path

import comparison
import manual
import models
from cases import EXPERTS
from node import Product, new_node
from simulator import GIB, Mac, idle_waits, moved_bytes
from work import UNTUNED

QWEN4 = "Qwen4-35B-A3B"
MIN_CONTEXT = 80_000
MAX_RESIDENT_BYTES = GIB
# A block's index key is read in 16 bits, and written and read in 32 for its scores.
INDEX_BYTES_PER_NUMBER = 10


def serves_a_long_prompt_without_holding_its_table(product: Product) -> str:
    model, mac = models.named(QWEN4), Mac("M4 Pro", 32)
    # Random tokens take other rows each, so no read is saved.
    prompt = random.Random(0).choices(range(250), k=MIN_CONTEXT)
    with new_node(product, mac, **UNTUNED) as node:
        node.serve(model)
        began = time.monotonic()
        node.complete(prompt[:13_000])
        took_s = time.monotonic() - began
        assert node.complete(prompt, tokens=16)["usage"]["completion_tokens"] == 16

        status = Path(f"/proc/{node.engine_pid()}/status").read_text()
        resident = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", status)[0])
        node.device.take_evaluations()
        wired, context = node.device.wired_bytes, node.usable_context()

    figures = (
        f"a context of {context:,}; {wired / 1e9:.1f} GB wired; the engine held at most {resident / 1e9:.2f} GB itself; "
        f"13,000 tokens took {took_s:.1f} s here, with their rows"
    )
    assert resident <= MAX_RESIDENT_BYTES and wired <= 1.01 * model.tensors.bytes, figures
    return figures


def decoding_reads_only_selected_keys_and_the_index(product: Product) -> str:
    shape, contexts = models.SHAPES[QWEN4], (13_000, 100_000)
    short, long = (comparison.pomona(product, QWEN4, Mac("M4 Pro", 48), context) for context in contexts)
    growth = long.per_step(moved_bytes) - short.per_step(moved_bytes)

    tokens = (contexts[1] - contexts[0]) * shape["num_hidden_layers"] // shape["full_attention_interval"]
    of_index = tokens // shape["indexer_compress_ratio"] * shape["indexer_head_dim"] * INDEX_BYTES_PER_NUMBER
    of_all_keys = tokens * shape["num_key_value_heads"] * shape["head_dim"] * 2 * 2
    figures = (
        f"a step moves {growth / 1e6:.0f} MB more at {contexts[1]:,} tokens than at {contexts[0]:,}; "
        f"the index explains {of_index / 1e6:.0f} MB, and all keys and values would take {of_all_keys / 1e6:.0f}"
    )
    assert of_index / 10 <= growth <= 1.2 * of_index, figures
    return figures


def modelled_row(product: Product, row: manual.Row) -> str:
    """Fills in the speeds of Qwen 4, and those of its predecessor."""
    mac, context = Mac.parse(row[0]), int(row[1].replace(",", ""))
    sides = [comparison.pomona(product, title, mac, context) for title in (QWEN4, EXPERTS)]
    row[2:] = [
        *(f"{side.prefill_speed:,.0f}" for side in sides),
        *(f"{1 / side.step_s:.1f}" for side in sides),
        *(f"{max(0.0, side.per_step(idle_waits)):.2f}" for side in sides),
    ]
    return manual.format_row(row)
