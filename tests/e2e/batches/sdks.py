"""Drives the batch APIs with OpenAI's and Anthropic's packages, which check each response against their types.
usage: sdks.py MODEL (BASE_URL KEY)...; the cluster also has a model named `embedding`"""

import json
import sys
import time

import anthropic
import openai

MODEL = sys.argv[1]
OPTIONS = {"max_retries": 0, "_strict_response_validation": True}
# Valid, but refused when it runs.
BEYOND_CONTEXT = "word " * 9000
# Hundreds of such answers take minutes.
LONG_ANSWER = 8000


def chat(text, tokens=4):
    return {"model": MODEL, "max_tokens": tokens, "messages": [{"role": "user", "content": text}]}


# For each endpoint: a body with a text, and the part of the answer that depends only on that text.
ENDPOINTS = {
    "/v1/chat/completions": (chat, lambda answer: answer["choices"][0]["message"]["content"]),
    "/v1/completions": (
        lambda text: {"model": MODEL, "prompt": text, "max_tokens": 4},
        lambda answer: answer["choices"][0]["text"],
    ),
    "/v1/responses": (
        lambda text: {"model": MODEL, "input": text, "max_output_tokens": 16},
        lambda answer: answer["output"][0]["content"][0]["text"],
    ),
    "/v1/messages": (chat, lambda answer: answer["content"][0]["text"]),
    "/v1/embeddings": (
        lambda text: {"model": "embedding", "input": text},
        lambda answer: answer["data"][0]["embedding"],
    ),
}


def wait(retrieve, batch, has_ended):
    deadline = time.monotonic() + 90
    while not has_ended(batch):
        assert time.monotonic() < deadline, batch
        time.sleep(0.05)
        batch = retrieve(batch.id)
    return batch


def raises(error, call, *arguments):
    try:
        call(*arguments)
    except error:
        return True
    return False


def submit(client, endpoint, bodies):
    lines = [{"custom_id": f"r{i}", "method": "POST", "url": endpoint, "body": body} for i, body in enumerate(bodies)]
    content = "".join(json.dumps(line) + "\n" for line in lines).encode()
    file = client.files.create(file=("night's work.jsonl", content), purpose="batch")
    assert (file.bytes, file.filename, file.purpose) == (len(content), "night's work.jsonl", "batch"), file
    assert client.files.retrieve(file.id) == file
    assert client.files.content(file.id).read() == content
    return client.batches.create(
        input_file_id=file.id, endpoint=endpoint, completion_window="24h", metadata={"for": endpoint}
    )


def finish(client, batch):
    ends = ("completed", "failed", "cancelled", "expired")
    batch = wait(client.batches.retrieve, batch, lambda batch: batch.status in ends)
    texts = [client.files.content(file).text if file else "" for file in (batch.output_file_id, batch.error_file_id)]
    output, errors = ([json.loads(line) for line in text.splitlines()] for text in texts)
    return batch, output, errors


def openai_batches(client):
    texts = ["first", BEYOND_CONTEXT, "third one"]
    batches = [submit(client, endpoint, map(body, texts)) for endpoint, (body, _) in ENDPOINTS.items()]
    for created, (endpoint, (body, content)) in zip(batches, ENDPOINTS.items()):
        batch, output, errors = finish(client, created)
        assert (batch.status, batch.endpoint, batch.metadata) == ("completed", endpoint, {"for": endpoint}), batch
        assert batch.request_counts.to_dict() == {"total": 3, "completed": 2, "failed": 1}, (batch, errors)
        assert batch.created_at <= batch.completed_at and batch.expires_at == batch.created_at + 86400, batch
        assert batch.usage.input_tokens > 0, batch
        assert [line["custom_id"] for line in output] == ["r0", "r2"], output
        for line, text in zip(output, texts[::2]):
            direct = client.post(endpoint.removeprefix("/v1"), body=body(text), cast_to=object)
            assert content(line["response"]["body"]) == content(direct), (line, direct)
        assert [(line["custom_id"], line["response"]["status_code"]) for line in errors] == [("r1", 400)], errors

    batches.append(submit(client, "/v1/chat/completions", [chat("Go on", LONG_ANSWER)] * 500))
    assert client.batches.cancel(batches[-1].id).status in ("cancelling", "cancelled")
    batch, output, errors = finish(client, batches[-1])
    assert batch.status == "cancelled" and batch.cancelled_at, batch
    assert sorted(line["custom_id"] for line in output + errors) == sorted(f"r{i}" for i in range(500))
    assert {line["error"]["code"] for line in errors} == {"batch_cancelled"}, errors[0]

    page = client.batches.list(limit=4)
    assert len(page.data) == 4 and page.has_more, page
    assert [batch.id for batch in page] == [batch.id for batch in reversed(batches)]
    inputs = [batch.input_file_id for batch in batches]
    assert [file.id for file in client.files.list(purpose="batch", order="asc", limit=4)] == inputs
    for file in client.files.list(limit=4):
        assert client.files.delete(file.id).deleted
    assert client.files.list().data == []
    assert raises(openai.NotFoundError, client.files.content, inputs[0])


def anthropic_batches(client):
    batches = client.messages.batches

    def create(bodies):
        return batches.create(requests=[{"custom_id": f"r{i}", "params": body} for i, body in enumerate(bodies)])

    def finish(batch):
        batch = wait(batches.retrieve, batch, lambda batch: batch.processing_status == "ended")
        return batch, list(batches.results(batch.id))

    first, results = finish(create([chat("first"), chat(BEYOND_CONTEXT)]))
    counts = {"processing": 0, "succeeded": 1, "errored": 1, "canceled": 0, "expired": 0}
    assert first.request_counts.to_dict() == counts and first.ended_at >= first.created_at, first
    assert [(line.custom_id, line.result.type) for line in results] == [("r0", "succeeded"), ("r1", "errored")]
    assert results[0].result.message.content[0].text == client.messages.create(**chat("first")).content[0].text
    assert results[1].result.error.error.type == "invalid_request_error", results[1]

    second = create([chat("Go on", LONG_ANSWER)] * 500)
    assert second.request_counts.processing == 500 and second.results_url is None, second
    assert raises(anthropic.BadRequestError, batches.delete, second.id)
    assert batches.cancel(second.id).cancel_initiated_at
    second, results = finish(second)
    assert [line.custom_id for line in results] == [f"r{i}" for i in range(500)]
    assert second.request_counts.canceled == sum(line.result.type == "canceled" for line in results) > 0, second

    page = batches.list(limit=1)
    assert page.has_more and [batch.id for batch in page] == [second.id, first.id], page
    assert [batch.id for batch in batches.list(before_id=first.id)] == [second.id]
    for batch in (first, second):
        assert batches.delete(batch.id).id == batch.id
        assert raises(anthropic.NotFoundError, batches.retrieve, batch.id)


for base, key in zip(sys.argv[2::2], sys.argv[3::2]):
    print(base, flush=True)
    openai_batches(openai.OpenAI(base_url=f"{base}/v1", api_key=key, **OPTIONS))
    anthropic_batches(anthropic.Anthropic(base_url=base, api_key=key, **OPTIONS))
print("all good")
