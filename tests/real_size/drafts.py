"""Counts and modelled time of a round of drafts: those of the MTP head, and the step that checks them."""

import agent
import models
from manual import Row
from node import WITHOUT_DISK_CACHE, Product, new_node
from pipeline import is_draft, is_step
from simulator import Evaluation, Mac, launches, seconds, sorted_values

MAX_ANSWERS = 40


def round_figures(product: Product, title: str, mac: Mac, depth: int) -> Row:
    found = first_round(product, title, mac, depth)
    sort_seconds = sum(evaluation.sort_seconds for evaluation in found)
    return [f"{launches(found):,}", f"{sorted_values(found):,}", f"{1000 * seconds(found):.1f}", f"{1000 * sort_seconds:.2f}"]


def first_round(product: Product, title: str, mac: Mac, depth: int) -> list[Evaluation]:
    """Short answers to different prompts leave lookup nothing to find, and their length bounds the depth."""
    with new_node(product, mac, POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(title))
        for first in range(1, 1 + MAX_ANSWERS):
            # The prompt's step draws the first token, and the round's step one more than it has drafts.
            evaluations = agent.answer(node, list(range(first, first + 32)), depth + 2)
            for end, step in enumerate(evaluations[depth:], depth):
                drafted = evaluations[end - depth : end]
                if is_step(step) and step.chunk_rows == depth + 1 and all(map(is_draft, drafted)):
                    return [*drafted, step]

    raise AssertionError(f"no round had {depth} drafts")
