"""Tiny models with their makers' templates. Each reply is one token, which a request selects by `logit_bias`."""

import json
import math
from dataclasses import dataclass, replace
from pathlib import Path

import scale_models
from tokenizers import AddedToken, Tokenizer

from days import Step

# Qwen 3.6 resumes only at checkpoints, as its recurrent layers require. Its states are small here, for speed.
RECURRENT = scale_models.MODELS["recurrent"]
SMALL_STATES = {"linear_key_head_dim": 32, "linear_value_head_dim": 32}
MODELS = {
    "qwen3.6": replace(RECURRENT, template="qwen3_6", config=RECURRENT.config | SMALL_STATES),
    "qwen3-coder": scale_models.MODELS["attention"],
}
BIAS = 100


@dataclass(frozen=True)
class Reciter:
    name: str
    folder: Path
    template: str
    tokenizer: Tokenizer

    def select(self, step: Step) -> dict[str, object]:
        """Returns the fields that make a request get this step's reply."""
        token = self.tokenizer.token_to_id(reply(step, self.template))
        return {"model": self.name, "logit_bias": {str(token): BIAS}}


def reply(step: Step, template: str) -> str:
    text = step.text
    if step.tool:
        values = {key: value if isinstance(value, str) else json.dumps(value) for key, value in step.arguments.items()}
        parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
        text += f"\n\n<tool_call>\n<function={step.tool}>\n{parameters}</function>\n</tool_call>"
    return f"{step.reasoning}\n</think>\n\n{text}" if "<think>" in template else text


def write(name: str, steps: list[Step], vocabulary: Path | None, folder: Path) -> Reciter:
    """Without a real model's `tokenizer.json` as vocabulary, it trains a small one."""
    model = MODELS[name]
    template = scale_models.chat_template(model.template)
    tokenizer = Tokenizer.from_file(str(vocabulary)) if vocabulary else scale_models.train_tokenizer(model, template)
    special = model.special_tokens.split()
    tokenizer.add_special_tokens(special)
    first_reply = tokenizer.get_vocab_size()
    tokenizer.add_tokens([AddedToken(reply(step, template), normalized=False) for step in steps])
    vocab, hidden, end = tokenizer.get_vocab_size(), model.config["hidden_size"], tokenizer.token_to_id(special[0])
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": template, "eos_token": special[0]}))
    (folder / "config.json").write_text(json.dumps(model.config | {"vocab_size": vocab, "eos_token_id": end}))

    shapes = scale_models.model_shapes(model.config)
    shapes |= dict.fromkeys(("model.embed_tokens.weight", "lm_head.weight"), (vocab, hidden))
    tensors = {key: scale_models.initial_values(key, math.prod(shape)) for key, shape in shapes.items()}
    # Replies lie on axis 1, from which the end token outweighs the bias. All other tokens lie on axis 0.
    for token in range(vocab):
        tensors["model.embed_tokens.weight"][token * hidden + (token >= first_reply)] = 1.0
    tensors["lm_head.weight"][end * hidden + 1] = 2 * BIAS / math.sqrt(hidden)
    scale_models.write_safetensors(folder / "model.safetensors", shapes, tensors)
    return Reciter(name, folder, template, tokenizer)
