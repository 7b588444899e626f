"""Compares what Pomona prefilled with the tokens that no earlier prompt had."""

from endpoint import Exchange
from reciter import Reciter
from reference import Reference

MAX_RATIO = 1.1
# A checkpoint lies a few tokens before the end of what two prompts share.
SLACK_TOKENS = 64
# A reference that is longer than Pomona's prompt would hide misses.
MAX_LENGTH_DIFFERENCE = 0.02
# The distance of periodic checkpoints, which bounds what a known miss loses.
MAX_KNOWN_LOSS_TOKENS = 8192

OTHER_TOOLS = "the tools differ from some point on, and no checkpoint lies there"
# The requests that may miss, by model, agent and step. docs/development/tests.md lists them too.
KNOWN_MISSES = {
    ("qwen3.6", "claude", "subagent's task"): OTHER_TOOLS,
    ("qwen3.6", "codex", "subagent's task"): OTHER_TOOLS,
    ("qwen3.6", "opencode", "subagent's task"): OTHER_TOOLS,
    ("qwen3.6", "opencode", "question in plan mode"): OTHER_TOOLS,
}


def judge(agent: str, model: Reciter, exchanges: list[Exchange], is_full_day: bool) -> list[str]:
    """Prints the day's figure, its misses and its mostly new prompts. Returns the failures."""
    reference = Reference(model)
    failures, notes = [], []
    all_prefilled = all_new = 0
    for exchange in exchanges:
        name = exchange.step.name
        tokens, cached = exchange.counts()
        expected_tokens, shared = reference.counts(exchange.path, exchange.body)
        prefilled, new = tokens - cached, expected_tokens - shared
        all_prefilled += prefilled
        all_new += new
        if abs(tokens - expected_tokens) > MAX_LENGTH_DIFFERENCE * tokens:
            failures.append(f"{name}: the prompt has {tokens} tokens, and the reference {expected_tokens}")
        if new > shared:
            notes.append(f"{name}: {new} of {expected_tokens} tokens are new")
        # A mere difference in length moves only one of the two.
        if min(prefilled - new, shared - cached) > SLACK_TOKENS:
            miss = f"{name}: {cached} of {shared} shared tokens were cached"
            cause = KNOWN_MISSES.get((model.name, agent, name))
            if cause and shared - cached <= MAX_KNOWN_LOSS_TOKENS:
                notes.append(f"{miss}: {cause}")
            else:
                failures.append(f"{miss}, for no known cause")
    ratio = all_prefilled / all_new
    # The known misses have the same size in a short day, so they weigh more there.
    if is_full_day and ratio > MAX_RATIO:
        failures.append(f"prefilled ÷ new is {ratio:.4f}, above {MAX_RATIO}")
    figure = f"{len(exchanges)} requests, {all_prefilled} tokens prefilled ÷ {all_new} new = {ratio:.3f}"
    print(f"{agent} on {model.name}: {figure}", *notes, sep="\n  ", flush=True)
    return [f"{agent} on {model.name}: {failure}" for failure in failures]
