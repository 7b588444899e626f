"""A day's requests without the agent's own texts. A text keeps its length, and the start that it shares with another.

A file has three lists. `texts` are `[length, earlier text, length of their common start]`, and `"§N"` stands for one.
`parts` are the distinct messages and tools. `requests` have indices of parts in place of these.
"""

import json
import os
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from scale_models import WORDS

from days import DAYS, Step
from endpoint import Exchange, Json
from reference import BILLING_LINE

FOLDER = Path(__file__).with_name("recorded")
PACKAGES = {"claude": "@anthropic-ai/claude-code", "codex": "@openai/codex", "opencode": "opencode-ai"}
LISTS = ("messages", "input", "tools")
IDENTIFIER = re.compile(r"[\w.:-]{0,64}")
MARK = "§"


def pinned_version(agent: str) -> str:
    manifest = Path(__file__).parents[1] / "clients/package.json"
    return json.loads(manifest.read_text())["dependencies"][PACKAGES[agent]]


def map_strings(value: Any, change: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {key: map_strings(inner, change) for key, inner in value.items()}
    if isinstance(value, list):
        return [map_strings(inner, change) for inner in value]
    return change(value) if isinstance(value, str) else value


def map_parts(body: Json, change: Callable[[Any], Any]) -> Json:
    return {key: list(map(change, value)) if key in LISTS else value for key, value in body.items()}


def index_in(known: list[Any], value: Any) -> int:
    if value not in known:
        known.append(value)
    return known.index(value)


def compact(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def write(agent: str, exchanges: list[Exchange]) -> None:
    replies: list[object] = []
    for step in DAYS[agent]:
        replies += [step.reasoning, step.text, compact(step.arguments), *step.arguments.values()]
    texts: list[str] = []
    parts: list[Json] = []

    def hide(text: str) -> str:
        is_kept = text in replies or IDENTIFIER.fullmatch(text) or (text.startswith(BILLING_LINE) and "\n" not in text)
        return text if is_kept else f"{MARK}{index_in(texts, text)}"

    def shape(nth: int) -> list[int]:
        starts = ((len(os.path.commonprefix([texts[nth], texts[other]])), other) for other in range(nth))
        shared, other = max(starts, default=(0, 0))
        return [len(texts[nth]), other if shared else 0, shared]

    requests = []
    for exchange in exchanges:
        body = map_parts(map_strings(exchange.body, hide), lambda part: index_in(parts, part))
        requests.append({"step": exchange.step.name, "path": exchange.path, "body": body})

    fields = [f'"version":"{pinned_version(agent)}"', f'"texts":{compact(list(map(shape, range(len(texts)))))}']
    for name, rows in (("parts", parts), ("requests", requests)):
        fields.append(f'"{name}":[\n' + ",\n".join(map(compact, rows)) + "\n]")
    (FOLDER / f"{agent}.json").write_text("{\n" + ",\n".join(fields) + "\n}\n", encoding="utf-8")


def read(agent: str) -> Iterator[tuple[Step, str, Json]]:
    """Yields each request's step, path and body, with words in place of the texts."""
    recorded = json.loads((FOLDER / f"{agent}.json").read_text(encoding="utf-8"))
    names = [request["step"] for request in recorded["requests"]]
    is_current = recorded["version"] == pinned_version(agent) and names == [step.name for step in DAYS[agent]]
    assert is_current, f"record {agent}'s day again: POMONA_TEST_RECORD_DAYS=1 cargo xtask test clients"
    texts: list[str] = []
    for nth, (length, other, shared) in enumerate(recorded["texts"]):
        words = " ".join(random.Random(nth).choices(WORDS, k=length // 3 + 1))
        texts.append(((texts[other][:shared] if shared else "") + words)[:length])

    def fill(text: str) -> str:
        return texts[int(text.removeprefix(MARK))] if text.startswith(MARK) else text

    for step, request in zip(DAYS[agent], recorded["requests"], strict=True):
        yield step, request["path"], map_strings(map_parts(request["body"], recorded["parts"].__getitem__), fill)
