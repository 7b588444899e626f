"""Records what transformers computes for the cases."""

import json
from pathlib import Path

import torch
from PIL import Image
from safetensors.torch import save_file
from transformers import PreTrainedModel, ProcessorMixin

from cases import CASES, PICTURES, user
from family import Family, Json

Inputs = dict[str, torch.Tensor]

GREEDY_TOKENS = 6


def inputs_of(
    processor: ProcessorMixin, messages: list[Json], pictures: dict[str, Image.Image] = PICTURES
) -> tuple[str, Inputs]:
    """The template's text, and the model's inputs."""
    rendered = processor.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    parts = [part for message in messages if isinstance(message["content"], list) for part in message["content"]]
    images = [pictures[part["name"]] for part in parts if part["type"] == "image"]
    inputs = processor(
        text=[rendered], images=[images] if images else None, add_special_tokens=False, return_tensors="pt"
    )
    return rendered, {name: tensor for name, tensor in inputs.items() if name != "attention_mask"}


def logits_of(model: PreTrainedModel, inputs: Inputs, answer: list[int]) -> torch.Tensor:
    """Logits after each token of the prompt and of the answer."""
    inputs = inputs | {"input_ids": torch.cat([inputs["input_ids"], torch.tensor([answer], dtype=torch.long)], 1)}
    for name in {"mm_token_type_ids", "token_type_ids"} & inputs.keys():
        inputs[name] = torch.nn.functional.pad(inputs[name], (0, len(answer)))
    # Qwen would keep the position offset of the last call.
    model.model.rope_deltas = None
    return model(**inputs, use_cache=False).logits[0]


def golden_of(model: PreTrainedModel, processor: ProcessorMixin, messages: list[Json]) -> Json:
    rendered, inputs = inputs_of(processor, messages)
    greedy, steps = [], []
    for _ in range(GREEDY_TOKENS):
        steps.append(logits_of(model, inputs, greedy)[-1])
        greedy.append(int(steps[-1].argmax()))
    first, last = (steps[i].double().round(decimals=6).tolist() for i in (0, -1))
    golden = {
        "messages": messages,
        "rendered": rendered,
        "prompt": inputs["input_ids"][0].tolist(),
        "greedy": greedy,
        "logits": first,
        "last_logits": last,
    }
    if "image_grid_thw" in inputs:
        positions, _ = model.model.get_rope_index(
            inputs["input_ids"], inputs["mm_token_type_ids"], inputs["image_grid_thw"]
        )
        golden["positions"] = positions[:, 0].tolist()
    return golden


def bf16_error(model: PreTrainedModel, processor: ProcessorMixin, family: Family, goldens: Json) -> float:
    """The largest difference of a logit after any text token of the cases."""
    # Loaded anew, since `to` would round the rotary frequencies too.
    rounded = type(model).from_pretrained(model.name_or_path, dtype=torch.bfloat16, attn_implementation="eager")
    rounded.load_state_dict(model.state_dict())
    errors = []
    for golden in goldens.values():
        _, inputs = inputs_of(processor, golden["messages"])
        exact, coarse = (logits_of(each, inputs, golden["greedy"]) for each in (model, rounded))
        is_text = torch.tensor(golden["prompt"] + golden["greedy"]) != family.image_token
        errors.append(float((exact - coarse)[is_text].abs().max()))
    return float(f"{max(errors):.2g}")


def seen_pictures(processor: ProcessorMixin, family: Family, name: str) -> dict[str, Image.Image]:
    """Undoes the processor's patches and normalisation."""
    _, inputs = inputs_of(processor, [user(name)])
    values, settings = inputs["pixel_values"], processor.image_processor
    if family.model.startswith("Qwen"):
        _, rows, columns = inputs["image_grid_thw"][0].tolist()
        first_frame = values.view(rows // 2, columns // 2, 2, 2, 3, 2, 16, 16)[..., 0, :, :]
        seen = {"resized": first_frame.permute(0, 2, 5, 1, 3, 6, 4).reshape(rows * 16, columns * 16, 3)}
    elif family.model.startswith("Gemma4"):
        columns, rows = (inputs["image_position_ids"][0].max(0).values + 1).tolist()
        side = round((values.shape[-1] / 3) ** 0.5)
        seen = {"resized": join(values[0, : rows * columns].view(rows, columns, side, side, 3))}
    elif family.model == "Idefics3":
        _, rows, columns = settings.get_number_of_image_patches(PICTURES[name].height, PICTURES[name].width)
        tiles = values[0].permute(0, 2, 3, 1)
        seen = {"resized": join(tiles[:-1].unflatten(0, (rows, columns))), "global": tiles[-1]}
    else:
        seen = {"resized": values[0].permute(1, 2, 0)}
    mean, deviation = torch.tensor(settings.image_mean), torch.tensor(settings.image_std)
    pictures = {
        kind: Image.fromarray(((pixels * deviation + mean) * 255).round().to(torch.uint8).numpy())
        for kind, pixels in seen.items()
    }
    _, again = inputs_of(processor, [user(name)], {name: pictures["resized"]})
    assert torch.equal(again["pixel_values"], values), "the resized picture is resized again"
    return pictures


def join(squares: torch.Tensor) -> torch.Tensor:
    """From [rows, columns, side, side, 3] to [height, width, 3]."""
    rows, columns, side, _, _ = squares.shape
    return squares.permute(0, 2, 1, 3, 4).reshape(rows * side, columns * side, 3)


def features_of(model: PreTrainedModel, inputs: Inputs, family: Family) -> dict[str, torch.Tensor]:
    """The rows that the decoder gets for the image's tokens."""
    decoder = model.model.text_model if family.model == "Idefics3" else model.model.language_model
    arguments = {}
    with decoder.register_forward_pre_hook(lambda _, __, keywords: arguments.update(keywords), with_kwargs=True):
        logits_of(model, inputs, [])
    features = {"features": arguments["inputs_embeds"][inputs["input_ids"] == family.image_token]}
    for number, rows in enumerate(arguments.get("deepstack_visual_embeds") or []):
        features[f"deepstack.{number}"] = rows
    return features


def write_goldens(folder: Path, model: PreTrainedModel, processor: ProcessorMixin, family: Family) -> None:
    goldens = {case: golden_of(model, processor, messages) for case, messages in CASES.items()}
    (folder / "golden.json").write_text(json.dumps(goldens))
    error = {"largest": bf16_error(model, processor, family, goldens)}
    (folder / "bf16_error.json").write_text(json.dumps(error))
    tensors = {}
    for name, image in PICTURES.items():
        stem = Path(name).stem
        image.save(folder / name)
        for kind, seen in seen_pictures(processor, family, name).items():
            seen.save(folder / f"{stem}.{kind}.png")
        _, inputs = inputs_of(processor, [user(name)])
        for kind, rows in features_of(model, inputs, family).items():
            tensors[f"{stem}.{kind}"] = rows.contiguous()
    save_file(tensors, folder / "golden.tensors")
