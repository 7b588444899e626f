"""Cases in which the GPU must stay busy while the host builds a step. Each returns the figures that it has seen."""

import itertools

import agent
import models
from cases import CODER, EXPERTS
from node import WITHOUT_DISK_CACHE, Product, new_node
from simulator import Evaluation, Mac, idle_waits

MAC = Mac("M4 Pro", 32)
MAX_IDLE_WAITS_PER_TOKEN = 0.25
MAX_LATE_SHARE = 0.25
# A draft runs one layer. Half a step of the 35B-A3B has about 700 launches.
MAX_DRAFT_LAUNCHES = 400


def a_penalty_keeps_the_pipeline(product: Product) -> str:
    """The model's defaults have a repetition penalty, and the request names no sampling value."""
    tokens = 48
    # The device accepts every draft, which would hide the plain steps.
    with new_node(product, MAC, POMONA_SPECULATION="false", POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        model = models.named(CODER)
        node.serve(model)
        agent.assert_sampling_is_in_force(node, model)

        history = [1] * agent.FIRST_PROMPT_TOKENS
        node.complete(history)
        waits_per_token = idle_waits(agent.answer(node, history, tokens)) / tokens

    figures = f"{waits_per_token:.2f} idle waits a token"
    assert waits_per_token <= MAX_IDLE_WAITS_PER_TOKEN, figures
    return figures


def steps_are_built_while_the_head_drafts(product: Product) -> str:
    """Short answers to different prompts leave lookup nothing to find, so the drafts are the MTP head's."""
    answers = 12
    steps: list[Evaluation] = []
    with new_node(product, MAC, POMONA_TUNE="false", **WITHOUT_DISK_CACHE) as node:
        node.serve(models.named(EXPERTS))
        for first in range(1, 1 + answers):
            evaluations = agent.answer(node, list(range(first, first + 32)), 6)
            steps += [step for last, step in itertools.pairwise(evaluations) if is_draft(last) and is_step(step)]

    figures = f"{idle_waits(steps)} of {len(steps)} steps were built after a wait for their drafts"
    assert len(steps) >= answers / 2, f"too few drafts: {figures}"
    assert idle_waits(steps) <= MAX_LATE_SHARE * len(steps), figures
    return figures


def is_draft(evaluation: Evaluation) -> bool:
    return not evaluation.waits and evaluation.product_rows > 0 and evaluation.launches < MAX_DRAFT_LAUNCHES


def is_step(evaluation: Evaluation) -> bool:
    return evaluation.launches >= MAX_DRAFT_LAUNCHES
