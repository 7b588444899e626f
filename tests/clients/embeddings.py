"""Clients of embeddings and reranking with their defaults, and Open WebUI's requests under the manual's recipe."""

import json
import math
import os
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import cohere
import ollama
import openai
from langchain_ollama import OllamaEmbeddings
from langchain_openai import OpenAIEmbeddings
from langchain_text_splitters import RecursiveCharacterTextSplitter

step, origin = sys.argv[1:]
EMBEDDER = "all-MiniLM-L6-v2"
PAGES = sorted((Path(__file__).parents[2] / "docs").rglob("*.md"))
SENTENCE = "This is an example sentence"
# The first values of its vector in sentence-transformers.
REFERENCE = [0.0677, 0.0635, 0.0487, 0.0793]
LONG = "Drain the pump before the first frost. " * 100
QUESTIONS = [
    "How do I reset my password?",
    "What is the price?",
    "Where is the office",
    "Wie ist das Wetter?",
    "for i in range(10):",
    "hello",
    LONG * 20,
]


def is_reference(vector: list[float]) -> bool:
    return len(vector) == 384 and math.dist(vector[:4], REFERENCE) < 0.003


def ollama_clients_embed_anything() -> None:
    texts = [SENTENCE, "", LONG]
    client = ollama.Client(host=origin)
    langchain = OllamaEmbeddings(model=EMBEDDER, base_url=origin)
    for vectors in client.embed(EMBEDDER, texts).embeddings, langchain.embed_documents(texts):
        assert len(vectors) == 3 and is_reference(vectors[0]), vectors[0][:4]
    assert is_reference(langchain.embed_query(SENTENCE))
    assert client.embed(EMBEDDER, LONG, options={"num_ctx": 8}).prompt_eval_count == 8


def langchain_is_told_to_send_text() -> None:
    settings = {"model": EMBEDDER, "base_url": f"{origin}/v1", "api_key": "none"}
    for texts in [*([question] for question in QUESTIONS), QUESTIONS]:
        try:
            OpenAIEmbeddings(**settings).embed_documents(texts)
        except openai.BadRequestError as error:
            assert "check_embedding_ctx_length=False" in error.message, error
        else:
            raise AssertionError(f"not refused: {texts[0][:40]}")
    assert is_reference(OpenAIEmbeddings(**settings, check_embedding_ctx_length=False).embed_query(SENTENCE))


def cohere_reranks_long_documents() -> None:
    client = cohere.ClientV2(api_key="none", base_url=origin)
    ranked = client.rerank(model="ms-marco-MiniLM-L6-v2", query="frost", documents=["Oil the hinge.", LONG])
    assert sorted(result.index for result in ranked.results) == [0, 1]
    assert all(0 <= result.relevance_score <= 1 for result in ranked.results)


def post(url: str, body: dict[str, Any]) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=600) as response:
        return json.load(response)


def embed_as_open_webui(chunks: list[str]) -> list[Any]:
    """Version 0.12.4 sends one chunk in a request and all requests at once, unless variables say otherwise. It repeats none."""
    size = int(os.environ.get("RAG_EMBEDDING_BATCH_SIZE", "1"))
    bodies = [{"model": os.environ["RAG_EMBEDDING_MODEL"], "input": chunks[at : at + size]} for at in range(0, len(chunks), size)]
    at_once = int(os.environ.get("RAG_EMBEDDING_CONCURRENT_REQUESTS", "0")) or len(bodies)
    with ThreadPoolExecutor(at_once) as pool:
        return list(pool.map(partial(post, f"{os.environ['RAG_OPENAI_API_BASE_URL']}/embeddings"), bodies))


def recipe_indexes_the_manual_as_one_document() -> None:
    assert os.environ["RAG_EMBEDDING_ENGINE"] == "openai"
    splitter = RecursiveCharacterTextSplitter(chunk_size=1000, chunk_overlap=100)
    chunks = splitter.split_text("\n\n".join(page.read_text() for page in PAGES))
    assert len(chunks) > 300

    answers = embed_as_open_webui(chunks)
    assert sum(len(answer["data"]) for answer in answers) == len(chunks)
    assert any(answer["pomona"]["truncated_inputs"] for answer in answers)

    body = {"model": os.environ["RAG_RERANKING_MODEL"], "query": "ports", "documents": chunks[:20]}
    assert len(post(os.environ["RAG_EXTERNAL_RERANKER_URL"], body)["results"]) == 20


if step == "defaults":
    ollama_clients_embed_anything()
    langchain_is_told_to_send_text()
    cohere_reranks_long_documents()
else:
    recipe_indexes_the_manual_as_one_document()
