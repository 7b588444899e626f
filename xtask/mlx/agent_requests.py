"""Prints a coding agent's requests to a scale model as JSON, each with its tokens and those that it must wait for.

Prompts are rendered and tokenised here, so the counts depend on no server.

usage: agent_requests.py MODEL_FOLDER SYSTEM_TOKENS LONGEST_PROMPT
"""

import json
import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jinja2 import Environment
from tokenizers import Tokenizer

from scale_models import ANSWER, WORDS

TURNS = 30
# Turns that begin with a user's question, at which templates drop earlier reasoning. The others bring a tool's result.
QUESTIONS = (0, 3, 12, 26, 28)
# The conversation waits after this turn for its sub-agent.
SUB_AGENT_AFTER = 6
SUB_AGENT_TURNS = 3
# Other conversations with the same system prompt begin after these turns: with memory to spare, and with none.
SECOND_CONVERSATION_AFTER = (4, TURNS - 1)
# Words of reasoning, of an answer, and of the shortest question or result.
SHORT = 40
# Most tokens of a turn with such messages.
SHORT_TURN = 150

Message = dict[str, Any]
UNKNOWN_TURN: list[Message] = [{"role": "assistant", "content": ANSWER[0]}, {"role": "user", "content": ANSWER[0]}]
PROPERTIES = {"path": {"type": "string", "description": "A file."}}
PARAMETERS = {"type": "object", "properties": PROPERTIES, "required": ["path"]}
TOOLS = [{"type": "function", "function": {"name": "read", "description": "Reads a file.", "parameters": PARAMETERS}}]


class Prompts:
    def __init__(self, folder: Path) -> None:
        source = json.loads((folder / "tokenizer_config.json").read_text())["chat_template"]
        environment = Environment(trim_blocks=True, lstrip_blocks=True)
        environment.filters["tojson"] = json.dumps
        self.template = environment.from_string(source)
        self.tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        # gpt-oss takes the text before a call as its reasoning, and Qwen3-Coder has only that text.
        self.reasoning_field = "reasoning_content" if "reasoning_content" in source else "content"
        self.random = random.Random(0)

    def tokens(self, messages: list[Message]) -> list[int]:
        text = self.template.render(messages=messages, tools=TOOLS, add_generation_prompt=True)
        return self.tokenizer.encode_batch_fast([text])[0].ids

    def words(self, count: int) -> str:
        return " ".join(self.random.choices(WORDS, k=count))

    def message(self, role: str, words: int) -> Message:
        return {"role": role, "content": self.words(words)}

    def tool_call(self, nth: int, result_words: int) -> list[Message]:
        function = {"name": "read", "arguments": {"path": self.words(1)}}
        call = {"id": f"call{nth:05}", "type": "function", "function": function}
        answer = {"role": "assistant", "content": "", "tool_calls": [call]} | {self.reasoning_field: self.words(SHORT)}
        return [answer, self.message("tool", result_words) | {"tool_call_id": call["id"]}]

    def next_question(self, words: int) -> list[Message]:
        answer = {self.reasoning_field: self.words(SHORT)} | self.message("assistant", SHORT)
        return [answer, self.message("user", words)]


def growth(turn: int) -> int:
    """A turn's weight in the conversation's length. Questions come with files; the last turns meet a full cache."""
    if turn >= QUESTIONS[-1]:
        return 0
    return 10 if turn in QUESTIONS else 1


def conversations(prompts: Prompts, system_words: int, longest: int) -> Iterator[tuple[str, list[Message], list[int]]]:
    """Yields the kind, messages and tokens of each request, in the order in which they are sent."""
    system = prompts.message("system", system_words)
    messages = [system, prompts.message("user", SHORT)]
    tokens: list[int] = []
    for turn in range(TURNS):
        if turn > 0:
            spare = max(0, longest - len(tokens) - (TURNS - turn) * SHORT_TURN)
            words = SHORT + spare * growth(turn) // max(1, sum(map(growth, range(turn, TURNS))))
            messages += prompts.next_question(words) if turn in QUESTIONS else prompts.tool_call(turn, words)
        tokens = prompts.tokens(messages)
        assert len(tokens) <= longest, f"{TURNS} turns do not fit {longest} tokens"
        yield "turn", messages, tokens
        if turn == SUB_AGENT_AFTER:
            child = [prompts.message("system", system_words // 3), prompts.message("user", SHORT)]
            for nth in range(SUB_AGENT_TURNS):
                yield "sub-agent", child, prompts.tokens(child)
                child += prompts.tool_call(nth, system_words // 10)
        if turn in SECOND_CONVERSATION_AFTER:
            second = [system, prompts.message("user", SHORT)]
            yield "second conversation", second, prompts.tokens(second)


def on_the_wire(message: Message) -> Message:
    """Templates take the arguments of a call as an object, the API as text."""
    if "tool_calls" not in message:
        return message
    (call,) = message["tool_calls"]
    function = call["function"] | {"arguments": json.dumps(call["function"]["arguments"])}
    return message | {"tool_calls": [call | {"function": function}]}


def shared_tokens(tokens: list[int], others: list[list[int]]) -> int:
    return max((len(os.path.commonprefix([tokens, other])) for other in others), default=0)


def main(folder: str, system_words: str, longest: str) -> None:
    prompts = Prompts(Path(folder))
    requests: list[dict[str, Any]] = []
    known: list[list[int]] = []
    for kind, messages, tokens in conversations(prompts, int(system_words), int(longest)):
        outdated = 0
        if len(messages) > len(UNKNOWN_TURN) and messages[-1]["role"] == "user":
            outdated = len(known[-1]) - shared_tokens(tokens, known[-1:])
            # All before the last answer could be prefilled while the user read it.
            known.append(prompts.tokens(messages[: -len(UNKNOWN_TURN)] + UNKNOWN_TURN))
            del requests[-1]["body"]["stop"]
        differing = len(tokens) - shared_tokens(tokens, known)
        known.append(tokens)

        # A scale model calls no tool. A stop string stands for the call, since neither ends the assistant's turn.
        body = {"messages": [on_the_wire(message) for message in messages], "tools": TOOLS, "stop": ANSWER[-1]}
        requests.append({"kind": kind, "tokens": len(tokens), "differing": differing, "outdated": outdated, "body": body})
    print(json.dumps(requests))


if __name__ == "__main__":
    main(*sys.argv[1:])
