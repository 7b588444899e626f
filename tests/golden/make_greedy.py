"""Goldens of greedy decoding: mlx-lm's text for 20 prompts of 256 tokens each.
usage: PYTHONPATH=target/py/oracle python3 tests/golden/make_greedy.py MODEL_FOLDER_F32 [PROMPTS [TOKENS]] > tests/golden/greedy.json
MODEL_FOLDER_F32 comes from xtask/mlx/dequantize.py; mlx, mlx-cpu and mlx-lm 0.32.2."""
import json, sys
from mlx_lm import load
from mlx_lm.generate import BatchGenerator

PROMPTS = [
    "What is the capital of France?", "def fibonacci(n):", "Write a haiku about autumn rain.",
    "Explain what a Raft log is to a child.", "List three uses of a Mac mini.", "Translate to German: good morning.",
    "Summarise: the orchard was full of apples and the ladder was too short.", "What is 17 * 23?",
    "Tell me a story about a beekeeper.", "Why is the sky blue?", "Give me a recipe for pancakes.",
    "class Stack:", "What should I read about the Romans?", "How do I keep a laptop cool?",
    "Name five fruits and their colours.", "Write a limerick about a server rack.", "What does HTTP stand for?",
    "Describe the sea in two sentences.", "SELECT name FROM users WHERE", "Finish this: once upon a time",
]
COUNT = int(sys.argv[3]) if len(sys.argv) > 3 else 256

model, tokenizer = load(sys.argv[1])
out = []
for text in PROMPTS[:int(sys.argv[2]) if len(sys.argv) > 2 else None]:
    # Base models have no template.
    chat = (tokenizer.apply_chat_template([{"role": "user", "content": text}], add_generation_prompt=True)
            if tokenizer.chat_template else tokenizer.encode(text))
    prompt = chat if isinstance(chat, list) else chat["input_ids"]
    out.append({"prompt": text, "prompt_tokens": list(map(int, prompt)), "tokens": [], "pieces": []})
generator = BatchGenerator(model, max_tokens=COUNT)
answers = dict(zip(generator.insert([answer["prompt_tokens"] for answer in out]), out))
while responses := generator.next_generated():
    for response in responses:
        answers[response.uid]["tokens"].append(response.token)
        answers[response.uid]["pieces"].append(tokenizer.decode([response.token]))
json.dump(out, sys.stdout)
