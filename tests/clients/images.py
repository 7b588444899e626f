"""OpenAI's and Anthropic's SDKs ask the real SmolVLM about a red circle with the word "apple"."""

import base64
import sys
from pathlib import Path

import anthropic
import openai

origin, model, picture = sys.argv[1:]
DATA = base64.b64encode(Path(picture).read_bytes()).decode()
URL = f"data:image/png;base64,{DATA}"
MAX_TOKENS = 16
# The answers and the tokens of the prompts, in transformers.
CASES = [
    ("What colour is the circle?", "red", 81),
    ("Which word is written in the picture?", "apple", 83),
]
openai_client = openai.OpenAI(base_url=f"{origin}/v1", api_key="none", max_retries=0)
anthropic_client = anthropic.Anthropic(base_url=origin, api_key="none", max_retries=0)


def chat(question: str) -> tuple[str, int]:
    content = [{"type": "image_url", "image_url": {"url": URL}}, {"type": "text", "text": question}]
    answer = openai_client.chat.completions.create(
        model=model, messages=[{"role": "user", "content": content}], temperature=0, max_tokens=MAX_TOKENS
    )
    return answer.choices[0].message.content, answer.usage.prompt_tokens


def responses(question: str) -> tuple[str, int]:
    content = [{"type": "input_image", "image_url": URL}, {"type": "input_text", "text": question}]
    answer = openai_client.responses.create(
        model=model, input=[{"role": "user", "content": content}], temperature=0, max_output_tokens=MAX_TOKENS
    )
    return answer.output_text, answer.usage.input_tokens


def messages(question: str) -> tuple[str, int]:
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": DATA}}
    turns = [{"role": "user", "content": [image, {"type": "text", "text": question}]}]
    with anthropic_client.messages.stream(
        model=model, messages=turns, max_tokens=MAX_TOKENS, extra_body={"temperature": 0}
    ) as stream:
        answer = stream.get_final_message()
    tokens = answer.usage.input_tokens + answer.usage.cache_read_input_tokens
    assert anthropic_client.messages.count_tokens(model=model, messages=turns).input_tokens == tokens
    return answer.content[0].text, tokens


assert openai_client.models.retrieve(model).vision
for question, word, prompt_tokens in CASES:
    for ask in (chat, responses, messages):
        text, tokens = ask(question)
        print(f"{ask.__name__}: {question} {text.strip()}")
        assert word in text.lower(), text
        assert tokens == prompt_tokens, tokens
print("all good")
