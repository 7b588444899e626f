"""Loads a model on a Mac, and serves an agent's turns with it."""

import agent
import models
from node import WITHOUT_DISK_CACHE, Product, TooLargeError, new_node
from simulator import Mac

# `pomona up` promises this much for the model that it recommends.
MIN_AGENT_CONTEXT = 20_000


def usable_context(product: Product, title: str, mac: Mac) -> int:
    """Returns 0 if the product refuses the model as too large."""
    with new_node(product, mac, **WITHOUT_DISK_CACHE) as node:
        try:
            node.serve(models.named(title))
        except TooLargeError:
            return 0
        agent.serve_turns(node)
        return node.usable_context()


def recommendation_holds(product: Product, title: str, mac: Mac) -> str:
    context = usable_context(product, title, mac)
    assert context >= MIN_AGENT_CONTEXT, f"the usable context is {context:,}"
    return f"context of {context:,}"
