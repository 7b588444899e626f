"""Ollama's Python package, on a scripted model that reasons and calls a tool, and on a tiny encoder."""

import math
import sys

import ollama

chat_host, embed_host = sys.argv[1:]
MODEL = "qwen3.5:latest"
client = ollama.Client(host=chat_host)


def get_weather(city: str) -> str:
    """Get the weather.

    Args:
        city: The name of a city
    """
    return f"sunny in {city}"


def turn(messages: list[ollama.Message], stream: bool) -> ollama.Message:
    """Ask for the next message, and join the parts of a stream."""
    reply = client.chat(MODEL, messages, tools=[get_weather], think=True, stream=stream)
    parts = list(reply) if stream else [reply]
    assert (len(parts) > 1) == stream
    assert parts[-1].done and parts[-1].done_reason == "stop" and parts[-1].eval_count
    return ollama.Message(
        role="assistant",
        content="".join(part.message.content or "" for part in parts),
        thinking="".join(part.message.thinking or "" for part in parts),
        tool_calls=[call for part in parts for call in part.message.tool_calls or []],
    )


def tool_loop(stream: bool) -> None:
    messages = [ollama.Message(role="user", content="What is the weather in Paris?")]
    asked = turn(messages, stream)
    assert asked.thinking.strip() == "A tool knows.", asked
    (call,) = asked.tool_calls
    result = get_weather(**call.function.arguments)
    messages += [asked, ollama.Message(role="tool", tool_name=call.function.name, content=result)]
    assert turn(messages, stream).content == "It is sunny."


assert [model.model for model in client.list().models] == [MODEL]
assert "thinking" in client.show(MODEL).capabilities
assert client.generate(MODEL).done_reason == "load"
assert client.ps().models[0].context_length > 0
tool_loop(stream=False)
tool_loop(stream=True)
lines = client.generate(MODEL, "And tomorrow?", options=ollama.Options(num_ctx=8192), stream=True)
lines = list(lines)
assert "".join(line.response for line in lines) == "It will rain."
assert lines[-1]["context"]
assert client.pull(MODEL).status == "success"

for refused, status, cause in [
    (lambda: client.show("missing"), 404, "does not exist"),
    (lambda: client.pull("missing"), 400, "pomona model pull"),
    (lambda: client.embed(MODEL, "ripe"), 400, "embedding"),
]:
    try:
        refused()
    except ollama.ResponseError as error:
        assert error.status_code == status and cause in error.error, error
    else:
        raise AssertionError(f"not refused: {cause}")

encoder = ollama.Client(host=embed_host)
short, truncated = encoder.embed("encoder", ["ripe", "ripe " * 100]).embeddings
assert math.isclose(math.hypot(*short), 1, abs_tol=1e-3) and short != truncated
assert len(encoder.embeddings("encoder", "ripe").embedding) == len(short)
print("all good")
