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
    # Tiny models have 96 tokens: an end, the space, and the other printable ASCII characters.
    pieces = ["<end>", "Ġ", *map(chr, range(33, 127))]
    tokenizer = Tokenizer(models.BPE({piece: nth for nth, piece in enumerate(pieces)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(target / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
if not settings.get("chat_template"):
    settings["chat_template"] = "{{ bos_token }}{% for message in messages %}{{ message.content }}{% endfor %}"
settings_file.write_text(json.dumps(settings))

config_file = target / "config.json"
config = json.loads(config_file.read_text())
# transformers loads no tokenizer beside a configuration that has an integer here.
if isinstance(config.get("kda_lower_bound"), int):
    config["kda_lower_bound"] = float(config["kda_lower_bound"])
    config_file.write_text(json.dumps(config))
