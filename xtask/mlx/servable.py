"""A copy of a model folder that both servers can chat with. Tiny test models get a tokenizer, base models a template.
usage: servable.py SOURCE TARGET"""

import json
import shutil
import sys
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

source, target = map(Path, sys.argv[1:3])
shutil.copytree(source, target)
settings_file = target / "tokenizer_config.json"
if settings_file.exists():
    settings = json.loads(settings_file.read_text())
else:
    # Tiny models have 96 tokens.
    words = ["<end>", "<unknown>"] + [f"w{nth}" for nth in range(94)]
    tokenizer = Tokenizer(models.WordLevel({word: nth for nth, word in enumerate(words)}, "<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.decoder = decoders.Fuse()
    tokenizer.save(str(target / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
if not settings.get("chat_template"):
    settings["chat_template"] = "{{ bos_token }}{% for message in messages %}{{ message.content }}{% endfor %}"
settings_file.write_text(json.dumps(settings))
