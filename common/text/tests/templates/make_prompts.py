"""Writes prompts.json: a conversation, and hashes of the prompts that transformers renders of it.

Usage, with transformers 5.27.1: python make_prompts.py llama.cpp/models/templates
"""

import json
import sys
from pathlib import Path
from typing import Any

from transformers.utils.chat_template_utils import render_jinja_template

TEMPLATES = [
    "GLM-4.7-Flash",
    "LFM2.5-8B-A1B",
    "NVIDIA-Nemotron-3-Nano-30B-A3B-BF16",
    "Qwen3.5-4B",
    "ibm-granite-granite-4.0",
    "ibm-granite-granite-4.1",
    "inclusionai-ling-3.0-flash",
    "muse-glimmer",
    "poolside-Laguna-S-2.1",
    "poolside-Laguna-XS-2.1",
    "poolside-Laguna-XS.2",
]
PROPERTIES = {
    "path": {"type": "string", "description": "A <file>, such as é.txt."},
    "lines": {"type": "integer", "minimum": 1},
    "all": {"type": "boolean", "default": False},
    "kinds": {"type": "array", "items": {"type": "string"}},
    "options": {"type": "object"},
}
PARAMETERS = {"type": "object", "properties": PROPERTIES, "required": ["path"]}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": "Reads.", "parameters": PARAMETERS}}
    for name in ("read", "read_all")
]
ARGUMENTS = {"path": 'é "12" <b>', "lines": 12, "all": True, "kinds": ["a", "b"], "options": {"x": None}}
CALLS = [
    {"id": "call1", "type": "function", "function": {"name": "read", "arguments": ARGUMENTS}},
    {"id": "call2", "type": "function", "function": {"name": "read_all", "arguments": {"path": "12"}}},
]


def answer(content: str, reasoning: str) -> dict[str, Any]:
    return {"role": "assistant", "content": content, "reasoning_content": reasoning, "thinking": reasoning}


MESSAGES = [
    {"role": "system", "content": "Rules of the orchard."},
    {"role": "user", "content": "Which pears are ripe?"},
    answer("", "Two files may tell.") | {"tool_calls": CALLS},
    {"role": "tool", "content": "Conference", "tool_call_id": "call1", "name": "read"},
    {"role": "tool", "content": "Comice", "tool_call_id": "call2", "name": "read_all"},
    answer("Both.", "Each has one."),
    {"role": "user", "content": "Sure?"},
]
CASES = [
    {"messages": 2, "tools": 0, "variables": {}},
    {"messages": 5, "tools": 2, "variables": {"enable_thinking": True}},
    {"messages": 7, "tools": 2, "variables": {"enable_thinking": True}},
    {"messages": 7, "tools": 2, "variables": {"enable_thinking": False}},
]


def fnv1a(text: str) -> str:
    value = 0xCBF29CE484222325
    for byte in text.encode():
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return f"{value:016x}"


def render(template: str, case: dict[str, Any]) -> str:
    prompts, _ = render_jinja_template(
        [MESSAGES[: case["messages"]]],
        tools=TOOLS[: case["tools"]] or None,
        chat_template=template,
        add_generation_prompt=True,
        bos_token="<s>",
        eos_token="</s>",
        **case["variables"],
    )
    return str(prompts[0])


def main() -> None:
    hashes = {}
    for name in TEMPLATES:
        template = Path(sys.argv[1], f"{name}.jinja").read_text(encoding="utf-8")
        hashes[name] = [fnv1a(render(template, case)) for case in CASES]
    golden = {"messages": MESSAGES, "tools": TOOLS, "cases": CASES, "hashes": hashes}
    Path(__file__).with_name("prompts.json").write_text(json.dumps(golden) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
