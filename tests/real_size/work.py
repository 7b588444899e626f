"""Cases that bound the GPU's work where the modelled speeds alone would hide it. Each returns the figures that it has seen."""

import agent
import drafts
import models
from cases import DENSE
from node import WITHOUT_DISK_CACHE, Product, new_node
from simulator import Mac, sorted_values

SMALL = "Qwen3.5-9B"
UNTUNED = {"POMONA_TUNE": "false"} | WITHOUT_DISK_CACHE
MAX_SORTED_SHARE = 1 / 20
LEAN_VOCABULARY = 73_728
MAX_TILE_FACTOR = 1.2
# mlx-lm writes the channels behind the last tokens, after the convolution, and after SiLU.
MAX_CHANNEL_WRITES = 3.1
# Half a step of the 27B has about 700.
MIN_WHOLE_STEP_LAUNCHES = 1000


def no_draw_sorts_the_vocabulary(product: Product) -> str:
    """A round has a draw for each draft, and one more than that in its step. The model has `top_k` 20 and no experts."""
    depth = 3
    values = sorted_values(drafts.first_round(product, SMALL, Mac("M4", 16), depth))
    share = values / (depth * LEAN_VOCABULARY + (depth + 1) * models.SHAPES[SMALL]["vocab_size"])

    figures = f"a round with {depth} drafts sorts {values:,} values, {share:.1%} of its logits"
    assert 0 < share <= MAX_SORTED_SHARE, figures
    return figures


def the_convolution_takes_one_pass(product: Product) -> str:
    shape = models.SHAPES[SMALL]
    channels = (2 * shape["linear_num_key_heads"] + shape["linear_num_value_heads"]) * shape["linear_key_head_dim"]
    layers = shape["num_hidden_layers"] - shape["num_hidden_layers"] // shape["full_attention_interval"]
    tokens = 2048

    with new_node(product, Mac("M5", 16), NULL_METAL_COUNTED_WIDTH=str(channels), **UNTUNED) as node:
        node.serve(models.named(SMALL))
        node.device.take_evaluations()
        node.complete([2] * tokens)
        written = sum(evaluation.counted_values for evaluation in node.device.take_evaluations())

    writes = written / (tokens * channels * layers)
    figures = f"a recurrent layer writes its channels {writes:.1f} times"
    assert 1 <= writes <= MAX_CHANNEL_WRITES, figures
    return figures


def attention_fills_its_tiles(product: Product, title: str, mac: Mac) -> str:
    """Fewest queries attend at once at the end of the usable context."""
    with new_node(product, mac, **UNTUNED) as node:
        node.serve(models.named(title))
        history = [1] * (node.usable_context() - 2 * agent.MEASURED_TURN_TOKENS)
        node.complete(history)
        turn = agent.prefill_turn(node, history)

    needed = sum(evaluation.dense_flops for evaluation in turn)
    factor = sum(evaluation.tiled_flops for evaluation in turn) / needed
    figures = f"at {len(history):,} tokens whole tiles take {factor:.2f} times the products' work"
    assert factor <= MAX_TILE_FACTOR, figures
    return figures


def steps_of_8_tokens_need_no_slices(product: Product) -> str:
    """The 27B has 48 queries for each key head then. All its answers repeat token 0, so lookup drafts what fits."""
    with new_node(product, Mac("M4 Pro", 32), **UNTUNED) as node:
        node.serve(models.named(DENSE))
        history = [0] * 1000
        node.complete(history)
        steps = []
        for _ in range(20):
            # The first of an answer's tokens comes from its prompt.
            steps += [step for step in agent.answer(node, history, 9) if step.chunk_rows == 8]

    whole = [step for step in steps if step.launches >= MIN_WHOLE_STEP_LAUNCHES]
    figures = f"{len(whole)} of {len(steps)} evaluations with 8 tokens are whole steps"
    assert steps and whole == steps, figures
    return figures
