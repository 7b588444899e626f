"""Mistral Small 3."""

from family import PIXELS, TEXT, TOWER, Family, template


def mistral3(seed: int) -> Family:
    # Published: 1540.
    side = 280
    tower = TOWER | {
        "model_type": "pixtral",
        "head_dim": 24,
        "image_size": side,
        "patch_size": 14,
        "num_channels": 3,
        "hidden_act": "silu",
        "rope_theta": 10000.0,
    }
    return Family(
        seed=seed,
        model="Mistral3",
        processor="PixtralProcessor",
        special_tokens=["<unk>", "<s>", "</s>", "[INST]", "[/INST]", "[IMG]", "<pad>", "[IMG_BREAK]", "[IMG_END]"],
        token_names={"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"},
        image_token=5,
        config={
            "model_type": "mistral3",
            "text_config": TEXT | {"model_type": "mistral", "rope_theta": 10000.0, "sliding_window": None},
            "vision_config": tower,
            "image_token_index": 5,
            "spatial_merge_size": 2,
            "multimodal_projector_bias": False,
            "projector_hidden_act": "gelu",
            "vision_feature_layer": -1,
            "tie_word_embeddings": False,
        },
        files={
            "preprocessor_config.json": PIXELS
            | {
                "size": {"longest_edge": side},
                "patch_size": 14,
                "image_processor_type": "PixtralImageProcessorFast",
                "image_mean": [0.48145466, 0.4578275, 0.40821073],
                "image_std": [0.26862954, 0.26130258, 0.27577711],
                "processor_class": "PixtralProcessor",
            },
            "processor_config.json": {
                "processor_class": "PixtralProcessor",
                "patch_size": 14,
                "spatial_merge_size": 2,
                "image_token": "[IMG]",
                "image_break_token": "[IMG_BREAK]",
                "image_end_token": "[IMG_END]",
            },
        },
        template=template(
            "{{ bos_token }}",
            "{{ '[INST]' if m.role == 'user' else '' }}",
            "[IMG]",
            "{{ '[/INST]' if m.role == 'user' else eos_token }}",
            "",
        ),
    )
