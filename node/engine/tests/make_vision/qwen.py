"""Qwen 3.5 and Qwen3-VL."""

from dataclasses import replace

from family import FULL, LINEAR, NEWLINE, TEXT, Family, Json, template

TOWER = {
    "depth": 2,
    "hidden_size": 48,
    "intermediate_size": 80,
    "num_heads": 2,
    "in_channels": 3,
    "out_hidden_size": 64,
    "patch_size": 16,
    "spatial_merge_size": 2,
    "temporal_patch_size": 2,
    "num_position_embeddings": 144,
    "hidden_act": "gelu_pytorch_tanh",
    "deepstack_visual_indexes": [],
}
DEEPSTACK_TOWER = TOWER | {"depth": 4, "deepstack_visual_indexes": [1, 2]}
# With so small a base every frequency turns within a prompt, so a wrong axis shows in the logits.
ROPE_THETA = 100.0
VL_TEXT = TEXT | {
    "rope_theta": ROPE_THETA,
    "rope_scaling": {"rope_type": "default", "mrope_interleaved": True, "mrope_section": [8, 4, 4]},
    "eos_token_id": 258,
}


def qwen(seed: int, model: str, kind: str, text: Json, tower: Json, is_tied: bool = False) -> Family:
    # The "edges" are areas.
    sizes = {
        "size": {"shortest_edge": 65536, "longest_edge": 16777216},
        "patch_size": 16,
        "temporal_patch_size": 2,
        "merge_size": 2,
        "image_mean": [0.5] * 3,
        "image_std": [0.5] * 3,
        "processor_class": "Qwen3VLProcessor",
    }
    return Family(
        seed=seed,
        model=model,
        processor="Qwen3VLProcessor",
        special_tokens=[
            "<|endoftext|>",
            "<|im_start|>",
            "<|im_end|>",
            "<|vision_start|>",
            "<|vision_end|>",
            "<|image_pad|>",
            "<|video_pad|>",
        ],
        special_tokens_first=False,
        token_names={"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>"},
        image_token=261,
        config={
            "model_type": kind,
            "text_config": text,
            "vision_config": {"model_type": kind} | tower,
            "tie_word_embeddings": is_tied,
            "vision_start_token_id": 259,
            "vision_end_token_id": 260,
            "image_token_id": 261,
            "video_token_id": 262,
        },
        files={
            "preprocessor_config.json": sizes | {"image_processor_type": "Qwen2VLImageProcessorFast"},
            "video_preprocessor_config.json": sizes | {"video_processor_type": "Qwen3VLVideoProcessor"},
        },
        template=template(
            "",
            "<|im_start|>{{ m.role }}" + NEWLINE,
            "<|vision_start|><|image_pad|><|vision_end|>",
            "<|im_end|>" + NEWLINE,
            "<|im_start|>assistant" + NEWLINE,
        ),
    )


def qwen3_5(seed: int) -> Family:
    rope = {
        "rope_type": "default",
        "mrope_interleaved": True,
        "mrope_section": [3, 3, 2],
        "rope_theta": ROPE_THETA,
        "partial_rotary_factor": 0.25,
    }
    text = TEXT | {
        "model_type": "qwen3_5_text",
        "head_dim": 64,
        "layer_types": [LINEAR, FULL] * 2,
        "full_attention_interval": 2,
        "rope_parameters": rope,
        "linear_num_value_heads": 4,
        "linear_num_key_heads": 2,
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
        "linear_conv_kernel_dim": 4,
        "eos_token_id": 258,
    }
    return qwen(seed, "Qwen3_5", "qwen3_5", text, TOWER)


def qwen3_vl(seed: int) -> Family:
    text = VL_TEXT | {"model_type": "qwen3_vl_text", "tie_word_embeddings": True}
    return qwen(seed, "Qwen3VL", "qwen3_vl", text, DEEPSTACK_TOWER, is_tied=True)


def qwen3_vl_moe(seed: int) -> Family:
    # No matrix of an expert is square, since transformers tells by their shapes that they are stored transposed.
    # A token takes all experts: in bf16 a choice among them errs as much as a wrong picture.
    text = VL_TEXT | {
        "model_type": "qwen3_vl_moe_text",
        "num_experts": 3,
        "num_experts_per_tok": 3,
        "moe_intermediate_size": 48,
        "norm_topk_prob": True,
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
    }
    return replace(qwen(seed, "Qwen3VLMoe", "qwen3_vl_moe", text, DEEPSTACK_TOWER), has_mlx_copy=False)
