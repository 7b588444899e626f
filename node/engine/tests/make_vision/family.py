"""The description of a tiny model, and the parts that families share."""

from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]

SLIDING, FULL, LINEAR = "sliding_attention", "full_attention", "linear_attention"
TEXT = {
    "hidden_size": 64,
    "num_hidden_layers": 4,
    "intermediate_size": 96,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "rms_norm_eps": 1e-6,
    "vocab_size": 288,
    "max_position_embeddings": 4096,
}
# Heads of 24, which like the published 72 is no power of two.
TOWER = {"hidden_size": 48, "intermediate_size": 80, "num_hidden_layers": 2, "num_attention_heads": 2}
PIXELS = {
    "do_convert_rgb": True,
    "do_resize": True,
    "do_rescale": True,
    "rescale_factor": 1 / 255,
    "do_normalize": True,
    "resample": 3,
    "image_mean": [0.5] * 3,
    "image_std": [0.5] * 3,
}
NEWLINE = "{{ '\\n' }}"


@dataclass(frozen=True)
class Family:
    seed: int
    # Names of transformers' classes; the model's lacks "ForConditionalGeneration".
    model: str
    processor: str
    special_tokens: list[str]
    # Entries of tokenizer_config.json.
    token_names: Json
    image_token: int
    config: Json
    # Further JSON files, by name.
    files: dict[str, Json]
    # None if one of the files has it.
    template: str | None
    special_tokens_first: bool = True
    has_mlx_copy: bool = True


def template(start: str, turn: str, image: str, end: str, answer: str, text_filter: str = "") -> str:
    """A chat template that, like the published ones, writes one mark for an image, which the processor expands."""
    parts = (
        "{% for p in m.content %}{% if p.type == 'image' %}"
        + image
        + "{% else %}{{ p.text"
        + text_filter
        + " }}{% endif %}{% endfor %}"
    )
    content = "{% if m.content is string %}{{ m.content" + text_filter + " }}{% else %}" + parts + "{% endif %}"
    turns = "{% for m in messages %}" + turn + content + end + "{% endfor %}"
    return start + turns + "{% if add_generation_prompt %}" + answer + "{% endif %}"
