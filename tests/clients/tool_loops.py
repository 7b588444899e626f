"""OpenAI's, Anthropic's and Ollama's SDKs let a real model call a tool and answer with its result."""

import json
import sys
from typing import Any

import anthropic
import ollama
import openai

origin, model = sys.argv[1:]
QUESTION = {"role": "user", "content": "What is the temperature in Paris?"}
TOOL = {"name": "get_temperature", "description": "Get the current temperature of a city."}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
FUNCTION = {**TOOL, "parameters": SCHEMA}
MAX_TOKENS = 48
openai_client = openai.OpenAI(base_url=f"{origin}/v1", api_key="none", max_retries=0)
anthropic_client = anthropic.Anthropic(base_url=origin, api_key="none", max_retries=0)
ollama_client = ollama.Client(host=origin)


def run_tool(name: str, arguments: object, degrees: int) -> str:
    assert (name, arguments) == (TOOL["name"], {"city": "Paris"}), (name, arguments)
    return json.dumps({"celsius": degrees})


def chat(stream: bool, degrees: int) -> str:
    def turn(history: list[Any], finish_reason: str) -> Any:
        tools = [{"type": "function", "function": FUNCTION}]
        request = {"model": model, "messages": history, "tools": tools, "temperature": 0, "max_tokens": MAX_TOKENS}
        if stream:
            with openai_client.chat.completions.stream(**request) as events:
                (choice,) = events.get_final_completion().choices
        else:
            (choice,) = openai_client.chat.completions.create(**request).choices
        assert choice.finish_reason == finish_reason, choice
        return choice.message

    asked = turn([QUESTION], "tool_calls")
    (call,) = asked.tool_calls
    result = run_tool(call.function.name, json.loads(call.function.arguments), degrees)
    return turn([QUESTION, asked, {"role": "tool", "tool_call_id": call.id, "content": result}], "stop").content


def responses(stream: bool, degrees: int) -> str:
    def turn(history: list[Any]) -> Any:
        tools = [{"type": "function", **FUNCTION}]
        request = {"model": model, "input": history, "tools": tools, "temperature": 0, "max_output_tokens": MAX_TOKENS}
        if stream:
            with openai_client.responses.stream(**request) as events:
                response = events.get_final_response()
        else:
            response = openai_client.responses.create(**request)
        assert response.status == "completed", response
        return response

    (call,) = turn([QUESTION]).output
    result = run_tool(call.name, json.loads(call.arguments), degrees)
    return turn([QUESTION, call, {"type": "function_call_output", "call_id": call.call_id, "output": result}]).output_text


def messages(stream: bool, degrees: int) -> str:
    def turn(history: list[Any], stop_reason: str) -> Any:
        tools = [{**TOOL, "input_schema": SCHEMA}]
        request = {"model": model, "messages": history, "tools": tools, "max_tokens": MAX_TOKENS}
        request["extra_body"] = {"temperature": 0}
        if stream:
            with anthropic_client.messages.stream(**request) as events:
                message = events.get_final_message()
        else:
            message = anthropic_client.messages.create(**request)
        assert message.stop_reason == stop_reason, message
        (block,) = message.content
        return block

    call = turn([QUESTION], "tool_use")
    result = {"type": "tool_result", "tool_use_id": call.id, "content": run_tool(call.name, call.input, degrees)}
    history = [QUESTION, {"role": "assistant", "content": [call]}, {"role": "user", "content": [result]}]
    return turn(history, "end_turn").text


def ollama_chat(stream: bool, degrees: int) -> str:
    def turn(history: list[Any]) -> ollama.Message:
        tools = [{"type": "function", "function": FUNCTION}]
        options = {"temperature": 0, "num_predict": MAX_TOKENS}
        reply = ollama_client.chat(model, history, tools=tools, options=options, stream=stream)
        parts = list(reply) if stream else [reply]
        assert parts[-1].done_reason == "stop", parts[-1]
        return ollama.Message(
            role="assistant",
            content="".join(part.message.content or "" for part in parts),
            tool_calls=[call for part in parts for call in part.message.tool_calls or []],
        )

    asked = turn([QUESTION])
    (call,) = asked.tool_calls
    result = run_tool(call.function.name, call.function.arguments, degrees)
    return turn([QUESTION, asked, {"role": "tool", "tool_name": call.function.name, "content": result}]).content


# Each loop gets another result, so a guess or an earlier loop's cache cannot pass.
LOOPS = [(loop, stream) for loop in (chat, responses, messages, ollama_chat) for stream in (False, True)]
for degrees, (loop, stream) in enumerate(LOOPS, start=31):
    answer = loop(stream, degrees)
    print(f"{loop.__name__}, stream={stream}: {answer}")
    assert str(degrees) in answer and "Paris" in answer, answer
print("all good")
