"""Gemma 3 and the three kinds of Gemma 4."""

from family import FULL, NEWLINE, PIXELS, SLIDING, TEXT, TOWER, Family, Json, template

ROLE = "{{ 'model' if m.role == 'assistant' else m.role }}"
TOKEN_NAMES = {"pad_token": "<pad>", "eos_token": "<eos>", "bos_token": "<bos>"}
# Published: 280.
GEMMA4_TOKENS = 70
GEMMA4_TEXT = {
    "head_dim": 16,
    "global_head_dim": 32,
    "sliding_window": 96,
    "layer_types": [SLIDING, FULL] * 2,
    "rope_parameters": {
        FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1000000.0},
        SLIDING: {"rope_type": "default", "rope_theta": 10000.0},
    },
    "pad_token_id": 0,
    "eos_token_id": 1,
    "bos_token_id": 2,
    "tie_word_embeddings": True,
    "final_logit_softcapping": 30.0,
    "hidden_activation": "gelu_pytorch_tanh",
    "vocab_size_per_layer_input": 288,
    "hidden_size_per_layer_input": 0,
    "num_kv_shared_layers": 0,
    "use_double_wide_mlp": False,
    "enable_moe_block": False,
    "attention_k_eq_v": True,
    "num_global_key_value_heads": 1,
    "use_bidirectional_attention": "vision",
}
GEMMA4_TOWER = TOWER | {
    "num_key_value_heads": 2,
    "head_dim": 24,
    "global_head_dim": 24,
    "position_embedding_size": 256,
    "default_output_length": GEMMA4_TOKENS,
    "standardize": True,
    "use_clipped_linears": False,
    "hidden_activation": "gelu_pytorch_tanh",
    "rope_parameters": {"rope_type": "default", "rope_theta": 100.0},
}
GEMMA4_PATCHES = {"patch_size": 16, "pooling_kernel_size": 3}


def any_gemma4(seed: int, model: str, kind: str, text: Json, tower: Json) -> Family:
    marks = {
        "boi_token": "<|image>",
        "eoi_token": "<image|>",
        "image_token": "<|image|>",
        "boa_token": "<|audio>",
        "eoa_token": "<audio|>",
        "audio_token": "<|audio|>",
    }
    image = PIXELS | dict(
        do_normalize=False,
        image_mean=[0.0] * 3,
        image_std=[1.0] * 3,
        image_processor_type=model + "ImageProcessor",
        max_soft_tokens=GEMMA4_TOKENS,
        **GEMMA4_PATCHES,
    )
    return Family(
        seed=seed,
        model=model,
        processor=model + "Processor",
        special_tokens=["<pad>", "<eos>", "<bos>", "<|turn>", "<turn|>", *marks.values(), "<|video|>"],
        token_names=TOKEN_NAMES | {"extra_special_tokens": marks},
        image_token=7,
        config={
            "model_type": kind,
            "text_config": TEXT | {"model_type": kind + "_text"} | text,
            "vision_config": tower | dict(model_type=kind + "_vision", **GEMMA4_PATCHES, rms_norm_eps=1e-6),
            "audio_config": None,
            "tie_word_embeddings": True,
            "vision_soft_tokens_per_image": GEMMA4_TOKENS,
            "eos_token_id": [1, 4],
            "boi_token_id": 5,
            "eoi_token_id": 6,
            "image_token_id": 7,
            "boa_token_id": 8,
            "eoa_token_index": 9,
            "audio_token_id": 10,
            "video_token_id": 11,
        },
        files={
            "processor_config.json": {
                "processor_class": model + "Processor",
                "image_seq_length": GEMMA4_TOKENS,
                "image_processor": image,
                "feature_extractor": {"feature_extractor_type": model + "AudioFeatureExtractor"},
                "video_processor": {"video_processor_type": model + "VideoProcessor"},
            }
        },
        template=template(
            "{{ bos_token }}",
            "<|turn>" + ROLE + NEWLINE,
            "<|image|>",
            "<turn|>" + NEWLINE,
            "<|turn>model" + NEWLINE,
            " | trim",
        ),
    )


def gemma4(seed: int) -> Family:
    """Like 26B and 31B."""
    return any_gemma4(seed, "Gemma4", "gemma4", GEMMA4_TEXT, GEMMA4_TOWER)


def gemma4_e2b(seed: int) -> Family:
    """Like E2B and E4B."""
    text = GEMMA4_TEXT | {
        "num_hidden_layers": 6,
        "layer_types": [SLIDING, FULL] * 3,
        "num_kv_shared_layers": 2,
        "hidden_size_per_layer_input": 64,
        "attention_k_eq_v": False,
        "num_global_key_value_heads": None,
        "use_bidirectional_attention": None,
    }
    tower = GEMMA4_TOWER | {"standardize": False, "use_clipped_linears": True}
    return any_gemma4(seed, "Gemma4", "gemma4", text, tower)


def gemma4_unified(seed: int) -> Family:
    """Like 12B, which only projects its patches."""
    embedder = {"mm_embed_dim": 32, "output_proj_dims": 32, "mm_posemb_size": 80}
    return any_gemma4(seed, "Gemma4Unified", "gemma4_unified", GEMMA4_TEXT, embedder)


def gemma3(seed: int) -> Family:
    # Published: 896 and 256.
    side, tokens = 168, 16
    marks = {"boi_token": "<start_of_image>", "eoi_token": "<end_of_image>", "image_token": "<image_soft_token>"}
    # mlx-vlm reads the number of tokens here.
    text = TEXT | {
        "model_type": "gemma3_text",
        "sliding_window": 32,
        "sliding_window_pattern": 2,
        "query_pre_attn_scalar": 32,
        "rope_theta": 1000000.0,
        "rope_local_base_freq": 10000.0,
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
        "mm_tokens_per_image": tokens,
    }
    tower = TOWER | {
        "model_type": "siglip_vision_model",
        "image_size": side,
        "patch_size": 14,
        "vision_use_head": False,
    }
    return Family(
        seed=seed,
        model="Gemma3",
        processor="Gemma3Processor",
        special_tokens=["<pad>", "<eos>", "<bos>", "<start_of_turn>", "<end_of_turn>", *marks.values()],
        token_names=TOKEN_NAMES | {"extra_special_tokens": marks},
        image_token=7,
        config={
            "model_type": "gemma3",
            "text_config": text,
            "vision_config": tower,
            "mm_tokens_per_image": tokens,
            "eos_token_id": [1, 4],
            "boi_token_index": 5,
            "eoi_token_index": 6,
            "image_token_index": 7,
        },
        files={
            "preprocessor_config.json": PIXELS
            | {
                "resample": 2,
                "size": {"height": side, "width": side},
                "image_seq_length": tokens,
                "do_pan_and_scan": None,
                "image_processor_type": "Gemma3ImageProcessor",
                "processor_class": "Gemma3Processor",
            },
            "processor_config.json": {"processor_class": "Gemma3Processor", "image_seq_length": tokens},
        },
        template=template(
            "{{ bos_token }}",
            "<start_of_turn>" + ROLE + NEWLINE,
            "<start_of_image>",
            "<end_of_turn>" + NEWLINE,
            "<start_of_turn>model" + NEWLINE,
            " | trim",
        ),
    )
