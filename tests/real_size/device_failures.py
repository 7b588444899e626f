"""Metal's own failures heal, or are named. `device/faults.h` plants them."""

import contextlib
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import models
from node import WITHOUT_DISK_CACHE, Json, Node, Product, RequestError, new_node
from simulator import Mac

# The reports speak of 65,000 keys. Fewer, and two layers at their real width, keep the cases short.
WATCHDOG = {"NULL_METAL_WATCHDOG_KEYS": "6000"}
LONG_PROMPT = [1] * 7000
SHORT_PROMPT = [2] * 3000
SHAPE = models.SHAPES["Qwen3-Coder-30B-A3B"] | {"num_hidden_layers": 2}
WATCHDOG_MESSAGE = "Impacting Interactivity"
COMPILER_MESSAGE = "Unable to reach MTLCompilerService"
# The first attempt, one with a quarter of its queries, and one with the fewest.
ATTEMPTS = 3


def the_watchdog_is_relaxed(product: Product) -> str:
    """A user's own value stays, and then the retries with smaller launches answer."""
    faults = WATCHDOG | {"NULL_METAL_WATCHDOG_QUERIES": "8", "NULL_METAL_WATCHDOG_RELAXES": "1"}
    with serving(product, **faults) as node:
        node.complete(LONG_PROMPT)
        assert engines(node) == 1 and gpu_finding(node) is None

    with serving(product, **faults, AGX_RELAX_CDM_CTXSTORE_TIMEOUT="0") as node:
        node.complete(LONG_PROMPT)
        node.complete([3, *LONG_PROMPT])
        assert engines(node) == ATTEMPTS, f"{engines(node)} engines"
        finding = gpu_finding(node)
        assert finding and finding["level"] == "warning" and WATCHDOG_MESSAGE in finding["found"], finding

    return f"one engine by default; {ATTEMPTS} for two long prompts if the user switches that off"


def short_requests_outlive_killed_ones(product: Product) -> str:
    """On this Mac no long launch passes. Once that is known, repeats and longer requests cost no engine."""
    with serving(product, **WATCHDOG) as node:
        for prompt in (LONG_PROMPT, LONG_PROMPT, [3, *LONG_PROMPT]):
            error = refusal(node, prompt)
            assert "status 503" in error and "gpu_limited" in error, error
            assert node.log().count("engine ended") == ATTEMPTS, node.log().count("engine ended")
            assert "crashing" not in node.command("status")

        node.complete(SHORT_PROMPT)
        node.wait_until("status names the limit", lambda: "failed at a long prompt" in node.command("status"))
        finding = gpu_finding(node)
        assert finding and finding["level"] == "warning" and WATCHDOG_MESSAGE in finding["found"], finding

    return error


def a_lost_compiler_is_replaced_or_named(product: Product) -> str:
    with tempfile.TemporaryDirectory() as folder:
        lost, gone = Path(folder, "lost"), Path(folder, "gone")
        with serving(product, NULL_METAL_COMPILER_LOST=str(lost), NULL_METAL_COMPILER_GONE=str(gone)) as node:
            lost.touch()
            node.complete(SHORT_PROMPT)
            assert engines(node) == 2, f"{engines(node)} engines"
            finding = gpu_finding(node)
            assert finding and COMPILER_MESSAGE in finding["found"] and "restart" not in finding["advice"], finding

        lost.unlink()
        with serving(product, NULL_METAL_COMPILER_GONE=str(gone)) as node:
            gone.touch()
            error = refusal(node, SHORT_PROMPT)
            assert COMPILER_MESSAGE in error and "restart Pomona" in error, error
            finding = node.wait_until("doctor calls the GPU broken", lambda: gpu_finding(node, "broken"))
            assert COMPILER_MESSAGE in finding["found"] and "restart Pomona" in finding["advice"], finding
            assert ".cpp" not in error + finding["found"], "a message has a path of the build"

    return f"{finding['found']}: {finding['advice']}"


@contextlib.contextmanager
def serving(product: Product, **variables: str) -> Iterator[Node]:
    # A trial would meet the fault before the request does.
    with new_node(product, Mac("M2 Max", 64), POMONA_TUNE="false", **WITHOUT_DISK_CACHE, **variables) as node:
        node.serve(models.of_shape(SHAPE))
        yield node


def engines(node: Node) -> int:
    return node.log().count("engine is starting")


def refusal(node: Node, prompt: list[int]) -> str:
    try:
        node.complete(prompt)
    except RequestError as error:
        return str(error)
    raise AssertionError("the prompt was answered")


def gpu_finding(node: Node, level: str | None = None) -> Json | None:
    findings = json.loads(node.command("--json", "doctor", may_fail=True))
    return next((one for one in findings if one["what"] == "GPU" and level in (None, one["level"])), None)
