"""Renders requests without Pomona, in the layout that keeps the most: a prefix that Pomona spoils is shared here.

With tools, reasoning is kept. System messages stay in place, and a deferred tool is defined where it is loaded.
"""

import functools
import json
import os
import re

from jinja2 import Environment

from endpoint import Json
from reciter import Reciter

BILLING_LINE = "x-anthropic-billing-header:"
# The parameters of a custom tool, which takes plain text.
CUSTOM = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
Chat = tuple[list[Json], list[Json]]


class Reference:
    def __init__(self, model: Reciter) -> None:
        environment = Environment(trim_blocks=True, lstrip_blocks=True)
        environment.filters["tojson"] = lambda value: json.dumps(value, ensure_ascii=False)
        self.template = environment.from_string(model.template)
        self.encode = functools.cache(lambda turn: model.tokenizer.encode(turn, add_special_tokens=False).ids)
        self.earlier: list[list[int]] = []

    def counts(self, path: str, body: Json) -> tuple[int, int]:
        """Returns the prompt's tokens, and those of its longest common prefix with an earlier prompt."""
        messages, tools = PROTOCOLS[path.partition("?")[0]](body)
        variables = {"tools": tools, "add_generation_prompt": True, "preserve_thinking": bool(tools)}
        prompt = self.template.render(messages=with_one_system_message(messages), **variables)
        tokens = [token for turn in re.split(r"(?=<\|im_start\|>)", prompt) for token in self.encode(turn)]
        shared = max((len(os.path.commonprefix([tokens, earlier])) for earlier in self.earlier), default=0)
        self.earlier.append(tokens)
        return len(tokens), shared


def with_one_system_message(messages: list[Json]) -> list[Json]:
    def as_role(role: str, message: Json) -> Json:
        return message | {"role": role} if message["role"] in ("system", "developer") else message

    return [as_role("system", messages[0]), *(as_role("user", message) for message in messages[1:])]


def text(content: str | list[Json] | None) -> str:
    if isinstance(content, list):
        return "\n\n".join(part["text"] for part in content if not part["text"].startswith(BILLING_LINE))
    return content or ""


def function(name: str, description: str, parameters: Json) -> Json:
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


def call(name: str, arguments: Json) -> Json:
    return {"function": {"name": name, "arguments": arguments}}


def from_chat(body: Json) -> Chat:
    messages = []
    for message in body["messages"]:
        functions = [made["function"] for made in message.get("tool_calls", [])]
        calls = [call(made["name"], json.loads(made["arguments"])) for made in functions]
        messages.append(message | {"content": text(message["content"]), "tool_calls": calls})
    return messages, body.get("tools", [])


def from_messages(body: Json) -> Chat:
    tools = {tool["name"]: function(tool["name"], tool["description"], tool["input_schema"]) for tool in body["tools"]}

    def blocks(content: str | list[Json]) -> list[Json]:
        return [{"type": "text", "text": content}] if isinstance(content, str) else content

    def defined(block: Json) -> Json:
        return {"text": json.dumps(tools[block["tool_name"]])} if block["type"] == "tool_reference" else block

    messages: list[Json] = [{"role": "system", "content": text(body["system"])}]
    for message in body["messages"]:
        turn: Json = {"role": message["role"], "content": [], "tool_calls": []}
        for block in blocks(message["content"]):
            if block["type"] == "thinking":
                turn["reasoning_content"] = block["thinking"]
            elif block["type"] == "tool_use":
                turn["tool_calls"].append(call(block["name"], block["input"]))
            elif block["type"] == "tool_result":
                messages.append({"role": "tool", "content": text(list(map(defined, blocks(block["content"]))))})
            else:
                turn["content"].append(block)
        if turn["content"]:
            messages.append(turn | {"content": text(turn["content"])})
    return messages, [tools[tool["name"]] for tool in body["tools"] if not tool.get("defer_loading")]


def from_responses(body: Json) -> Chat:
    def full_name(namespace: str | None, name: str) -> str:
        return f"{namespace}__{name}" if namespace else name

    tools = []
    for entry in body["tools"]:
        namespace = entry["name"] if entry["type"] == "namespace" else None
        for tool in entry.get("tools", [entry]):
            tools.append(function(full_name(namespace, tool["name"]), tool["description"], tool.get("parameters", CUSTOM)))
    messages: list[Json] = [{"role": "system", "content": body["instructions"]}] if body.get("instructions") else []
    for item in body["input"]:
        if item["type"].endswith("_call_output"):
            messages.append({"role": "tool", "content": text(item["output"])})
        elif item.get("role", "assistant") != "assistant":
            messages.append({"role": item["role"], "content": text(item["content"])})
        else:
            if messages[-1]["role"] != "assistant":
                messages.append({"role": "assistant", "content": "", "tool_calls": []})
            if item["type"].endswith("_call"):
                arguments = json.loads(item["arguments"]) if "arguments" in item else {"input": item["input"]}
                messages[-1]["tool_calls"].append(call(full_name(item.get("namespace"), item["name"]), arguments))
            else:
                messages[-1]["reasoning_content" if item["type"] == "reasoning" else "content"] = text(item["content"])
    return messages, tools


PROTOCOLS = {"/v1/chat/completions": from_chat, "/v1/messages": from_messages, "/v1/responses": from_responses}
