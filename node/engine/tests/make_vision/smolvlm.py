"""SmolVLM, which transformers calls Idefics3."""

from family import PIXELS, TEXT, TOWER, Family

# From HuggingFaceTB/SmolVLM-256M-Instruct (Apache-2.0).
TEMPLATE = (
    "<|im_start|>{% for message in messages %}{{message['role'] | capitalize}}"
    "{% if message['content'] is string %}{{': ' + message['content']}}{% else %}"
    "{% if message['content'][0]['type'] == 'image' %}{{':'}}{% else %}{{': '}}{% endif %}"
    "{% for line in message['content'] %}{% if line['type'] == 'text' %}{{line['text']}}"
    "{% elif line['type'] == 'image' %}{{ '<image>' }}{% endif %}{% endfor %}{% endif %}<end_of_utterance>\n"
    "{% endfor %}{% if add_generation_prompt %}{{ 'Assistant:' }}{% endif %}"
)
# Published: 512 and 64. Both pictures then take the most tiles along their longer side, as they do in Pomona.
TILE_SIDE, TILE_TOKENS = 96, 16
TILES = 4


def smolvlm(seed: int) -> Family:
    tile_marks = [f"<row_{row + 1}_col_{column + 1}>" for row in range(TILES) for column in range(TILES)]
    special = [
        "<|endoftext|>",
        "<|im_start|>",
        "<|im_end|>",
        "<global-img>",
        *tile_marks,
        "<fake_token_around_image>",
        "<image>",
        "<end_of_utterance>",
    ]
    image_token = special.index("<image>")
    sizes = {"size": {"longest_edge": TILES * TILE_SIDE}, "max_image_size": {"longest_edge": TILE_SIDE}}
    text = TEXT | {
        "model_type": "llama",
        "rope_theta": 100000,
        "bos_token_id": 1,
        "eos_token_id": 2,
        "pad_token_id": 2,
        "tie_word_embeddings": False,
    }
    # transformers finds a patch's position by fractions, which are exact only for a power of two of patches on a side.
    tower = (
        TOWER
        | sizes
        | {
            "model_type": "idefics3",
            "image_size": TILE_SIDE,
            "patch_size": 12,
            "num_channels": 3,
            "hidden_act": "gelu_pytorch_tanh",
            "layer_norm_eps": 1e-6,
        }
    )
    return Family(
        seed=seed,
        model="Idefics3",
        processor="Idefics3Processor",
        special_tokens=special,
        token_names={
            "bos_token": "<|im_start|>",
            "eos_token": "<end_of_utterance>",
            "pad_token": "<|im_end|>",
            "chat_template": TEMPLATE,
        },
        image_token=image_token,
        config={
            "model_type": "idefics3",
            "text_config": text,
            "vision_config": tower,
            "image_token_id": image_token,
            "scale_factor": 2,
            "tie_word_embeddings": False,
            "vocab_size": TEXT["vocab_size"],
        },
        files={
            "preprocessor_config.json": PIXELS
            | sizes
            | {
                "resample": 1,
                "do_image_splitting": True,
                "do_pad": True,
                "image_processor_type": "Idefics3ImageProcessor",
                "processor_class": "Idefics3Processor",
            },
            "processor_config.json": {"processor_class": "Idefics3Processor", "image_seq_len": TILE_TOKENS},
            "chat_template.json": {"chat_template": TEMPLATE},
        },
        template=None,
        has_mlx_copy=False,
    )
