"""Random MTP heads for two tiny models, split off and quantised by mlx-vlm, with the logits of its drafts.

usage: python3 node/engine/tests/make_mtp.py node/engine/tests/mtp
mlx-vlm 0.8.6.
"""

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_flatten
from mlx_vlm.models import qwen3_5, qwen3_5_moe
from mlx_vlm.speculative.drafters import load_drafter
from mlx_vlm.speculative.drafters.qwen3_5_mtp.config import Qwen3_5MTPConfig
from mlx_vlm.speculative.drafters.qwen3_5_mtp.qwen3_5_mtp import Qwen3_5MTPDraftModel
from mlx_vlm.speculative.drafters.qwen3_5_mtp.split import Qwen3_5MTPSplitter

TINY = Path(__file__).parent / "tiny"
# As in src/decoder/mtp/tests.rs: a prompt, its first token, and two drafts.
TOKENS = [9, 41, 3, 77, 12, 90, 5, 28, 63, 17, 50, 34, 81]
FED = 10


def target(name: str, config: dict[str, Any]) -> nn.Module:
    family = qwen3_5_moe if "num_experts" in config else qwen3_5
    model = nn.Module()
    model.language_model = family.LanguageModel(family.TextConfig.from_dict(config))
    weights = mx.load(str(TINY / name / "model.safetensors"))
    if "quantization" in config:
        nn.quantize(model, **config["quantization"], class_predicate=lambda path, _: f"{path}.scales" in weights)
    model.load_weights(list(weights.items()))
    model.eval()
    return model


def write_original(folder: Path, config: dict[str, Any]) -> None:
    """Writes a head as Qwen does: under `mtp.`, with norms less one."""
    mx.random.seed(0)
    head = Qwen3_5MTPDraftModel(Qwen3_5MTPConfig.from_dict({"text_config": config}))
    weights = {
        f"mtp.{name}": mx.random.uniform(-0.8, 0, tensor.shape)
        if tensor.ndim == 1
        else 0.2 * mx.random.normal(tensor.shape)
        for name, tensor in tree_flatten(head.parameters())
    }
    mx.save_safetensors(str(folder / "model.safetensors"), weights, metadata={"format": "pt"})
    (folder / "config.json").write_text(json.dumps({"text_config": config}))


def drafted_logits(model: nn.Module, folder: Path) -> list[float]:
    head, _ = load_drafter(str(folder))
    head.reset(model)
    logits: list[float] = []
    drafts = iter([*TOKENS[FED + 1 :], 0])

    def sample(row: mx.array) -> mx.array:
        logits.extend(round(logit, 4) for logit in row.flatten().tolist())
        return mx.array([[next(drafts)]])

    prompt = mx.array([TOKENS[:FED]])
    output = model.language_model(prompt, position_ids=mx.arange(FED)[None], return_hidden=True)
    hidden = output.hidden_states[-1]
    head.prefill_from_target_hidden(prompt, hidden, TOKENS[FED], sample)
    head.draft_block(TOKENS[FED], hidden[:, -1:], None, 4, sample)
    return logits


def make(folder: Path, name: str) -> None:
    config = json.loads((TINY / name / "config.json").read_text())
    model = target(name, config)
    config.pop("quantization", None)
    with tempfile.TemporaryDirectory() as original:
        write_original(Path(original), config)
        Qwen3_5MTPSplitter().split(original, str(folder), q_bits=4)
    (folder / "logits.json").write_text(json.dumps(drafted_logits(model, folder)) + "\n")


if __name__ == "__main__":
    for tiny in ["qwen3_5", "qwen3_5_moe_q4"]:
        make(Path(sys.argv[1]) / tiny, tiny)
