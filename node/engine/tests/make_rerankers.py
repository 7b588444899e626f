"""Tiny random rerankers of Qwen3's kind, with mlx-lm's logit of `yes` less that of `no` for each input alone.

usage: python3 node/engine/tests/make_rerankers.py node/engine/tests/encoders
mlx and mlx-cpu 0.32.5, mlx-lm 0.32.2.
"""

import json
import random
import sys
from pathlib import Path

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_flatten, tree_map_with_path
from mlx_lm.models import qwen3
from tokenizers import Tokenizer, models, pre_tokenizers

VOCAB = 64
CONTEXT = 300
YES, NO = 41, 7
# As in make_encoders.py.
LENGTHS = [5, 1, 5, 40, 1, 1, 7, CONTEXT, 3, 150, 131, 2]
CONFIG = {
    "model_type": "qwen3",
    "architectures": ["Qwen3ForCausalLM"],
    "vocab_size": VOCAB,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "max_position_embeddings": CONTEXT,
    "rms_norm_eps": 1e-6,
    "rope_theta": 10000.0,
}
SECTION = {"pooling": "yes and no, which needs Pomona 0.4.0", "yes_no": [YES, NO], "max_tokens": CONTEXT}
# Whether the head is tied, and whether the weights are in 4 bits.
MODELS = {
    "qwen3_reranker": (False, False),
    "qwen3_reranker_q4": (False, True),
    "qwen3_reranker_tied_q4": (True, True),
}
# The prompt of Qwen3-Reranker's model card.
PREFIX = (
    "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query and the Instruct "
    'provided. Note that the answer can only be "yes" or "no".<|im_end|>\n<|im_start|>user\n'
)
SUFFIX = "<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n"
INSTRUCTION = "Given a web search query, retrieve relevant passages that answer the query"
QUERY = "yellow fruit"
DOCUMENTS = ["blue plums " * 20, "yellow bananas " * 20, "fruit " * CONTEXT]


def initial(name: str, parameter: mx.array) -> mx.array:
    # Small logits keep rounding errors below the tolerance of the other encoders.
    scale = 0.05 if name in ("lm_head.weight", "model.embed_tokens.weight") else 0.2
    return mx.random.normal(parameter.shape) * scale + float(name.endswith("norm.weight"))


def write_scores(folder: Path, model: qwen3.Model) -> None:
    """Writes a tokenizer of words, and the scores that the model card's recipe gives with it."""
    special = ["<|im_start|>", "<|im_end|>"]
    splitter = pre_tokenizers.Whitespace()
    texts = " ".join([PREFIX, SUFFIX, INSTRUCTION, QUERY, *DOCUMENTS, "<Instruct>:"])
    words = sorted({word for word, _ in splitter.pre_tokenize_str(texts)} - {"yes", "no"})
    free_ids = [at for at in range(VOCAB) if at not in (YES, NO)]
    vocab = dict(zip(["[UNK]", *special, *words], free_ids), yes=YES, no=NO)
    tokenizer = Tokenizer(models.WordLevel(vocab, "[UNK]"))
    tokenizer.pre_tokenizer = splitter
    tokenizer.add_special_tokens(special)
    (folder / "tokenizer.json").write_text(tokenizer.to_str())
    prefix, suffix = tokenizer.encode(PREFIX).ids, tokenizer.encode(SUFFIX).ids

    def score(instruction: str, document: str) -> float:
        pair = tokenizer.encode(f"<Instruct>: {instruction}\n<Query>: {QUERY}\n<Document>: {document}").ids
        logits = model(mx.array([prefix + pair[: CONTEXT - len(prefix) - len(suffix)] + suffix]))[0, -1]
        return round(mx.softmax(mx.stack([logits[NO], logits[YES]]))[1].item(), 6)

    cases = []
    for instruction in (None, "bananas " * 40):
        request = {"query": QUERY, "documents": DOCUMENTS, "instruction": instruction, "truncate": True}
        scores = [score(instruction or INSTRUCTION, document) for document in DOCUMENTS]
        cases.append({"request": request, "scores": scores})
    (folder / "scores.json").write_text(json.dumps(cases, separators=(",", ":")))


def make(folder: Path, is_tied: bool, is_quantized: bool) -> None:
    mx.random.seed(0)
    numbers = random.Random(0)
    config = {**CONFIG, "tie_word_embeddings": is_tied, "pomona_encoder": SECTION}
    model = qwen3.Model(qwen3.ModelArgs.from_dict(config))
    model.update(tree_map_with_path(initial, model.parameters()))
    if is_quantized:
        config["quantization"] = {"group_size": 32, "bits": 4}
        nn.quantize(model, **config["quantization"])
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    mx.save_safetensors(str(folder / "model.safetensors"), dict(tree_flatten(model.parameters())), {"format": "mlx"})
    golden = []
    for length in LENGTHS:
        tokens = [numbers.randrange(VOCAB) for _ in range(length)]
        logits = model(mx.array([tokens]))[0, -1]
        difference = round((logits[YES] - logits[NO]).item(), 6)
        golden.append({"tokens": tokens, "first_segment": length - 1, "vector": [difference]})
    (folder / "golden.json").write_text(json.dumps(golden, separators=(",", ":")))
    if is_quantized and not is_tied:
        write_scores(folder, model)


for model_name, arguments in MODELS.items():
    make(Path(sys.argv[1]) / model_name, *arguments)
