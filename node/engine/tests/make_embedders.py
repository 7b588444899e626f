"""Tiny random embedders and rerankers in their published layouts, with the results of sentence-transformers.

usage: python3 node/engine/tests/make_embedders.py node/engine/tests/embedders LLAMA_CPP
LLAMA_CPP is a checkout of llama.cpp, whose converter writes the GGUF files.
torch 2.13.0, transformers 5.27.1, sentence-transformers 6.3.0, mlx 0.32 and sentencepiece 0.2.
"""

import importlib
import io
import json
import random
import runpy
import shutil
import string
import sys
import tempfile
from pathlib import Path
from typing import Any

import mlx.core as mx
import sentencepiece
import torch
import transformers as hf
from safetensors.torch import load_file, save_file
from sentence_transformers import SentenceTransformer
from sentence_transformers.sentence_transformer.modules import (
    Dense,
    Normalize,
    Pooling,
    Transformer,
)

OUT = Path(sys.argv[1])
HIDDEN = 32
CONTEXT = 640
# Groups with and without padding, single tokens, and one input of two blocks of queries.
LENGTHS = [5, 1, 5, 40, 1, 1, 7, 530, 3, 150, 131, 2]
SHAPE = {
    "vocab_size": 64,
    "hidden_size": HIDDEN,
    "intermediate_size": 64,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
}
TOKEN_IDS = {"pad_token_id": 0, "bos_token_id": 2, "eos_token_id": 3, "cls_token_id": 2, "sep_token_id": 3}
MODERNBERT = SHAPE | TOKEN_IDS | {"local_attention": 6, "global_attn_every_n_layers": 2, "local_rope_theta": 100.0}
GEMMA = SHAPE | {
    "vocab_size": 320,
    "num_hidden_layers": 6,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "query_pre_attn_scalar": 16,
    "sliding_window": 8,
    "max_position_embeddings": CONTEXT,
    "use_bidirectional_attention": True,
}
MPNET = SHAPE | {"max_position_embeddings": CONTEXT + 2}
# The keys of the makers' own code, which nomic-embed-text-v1.5 has beside those of transformers.
NOMIC_KEYS = {
    "activation_function": "swiglu",
    "causal": False,
    "layer_norm_epsilon": 1e-12,
    "max_trained_positions": 2048,
    "mlp_fc1_bias": False,
    "mlp_fc2_bias": False,
    "n_embd": HIDDEN,
    "n_head": 4,
    "n_inner": 64,
    "n_layer": 3,
    "n_positions": 8192,
    "prenorm": False,
    "qkv_proj_bias": False,
    "rotary_emb_base": 1000,
    "rotary_emb_fraction": 1.0,
    "rotary_emb_interleaved": False,
    "rotary_emb_scale_base": None,
    "rotary_scaling_factor": None,
}
PROMPTS = {"query": "task: search result | query: ", "document": "title: none | text: "}
PIECES = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "[unused0]", "the", "##ing", "#", ",", ":", "文"]
PIECES += [start + letter for start in ["", "##"] for letter in string.ascii_lowercase]
TEXTS = ["The naïve Café, reading: #1 文件", "two  spaces and a ﬁne ligature"]


def read(path: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads(path.read_text())
    return content


def write(path: Path, content: object) -> None:
    path.write_text(json.dumps(content, separators=(",", ":")))


def word_pieces() -> hf.BertTokenizer:
    return hf.BertTokenizer({piece: index for index, piece in enumerate(PIECES)}, model_max_length=CONTEXT)


def randomize(model: torch.nn.Module, norm_mean: float = 1.0) -> None:
    """The usual initial values have no biases, and too little attention to show a wrong mask."""
    torch.manual_seed(0)
    for name, parameter in model.named_parameters():
        parameter.normal_(norm_mean if name.lower().endswith("norm.weight") else 0.0, 0.2)


def save(name: str, model: hf.PreTrainedModel) -> Path:
    folder = OUT / name
    shutil.rmtree(folder, ignore_errors=True)
    randomize(model, 0.0 if model.config.model_type == "gemma3_text" else 1.0)
    model.save_pretrained(folder)
    word_pieces().save_pretrained(folder)
    return folder


def add_modules(folder: Path, pooling: str, dense: list[Dense], prompts: dict[str, str] | None = None) -> Path:
    for module in dense:
        randomize(module)
    modules = [Transformer(str(folder)), Pooling(HIDDEN, pooling), *dense, Normalize()]
    with tempfile.TemporaryDirectory() as saved:
        SentenceTransformer(modules=modules, prompts=prompts, device="cpu").save(saved, create_model_card=False)
        shutil.rmtree(folder)
        shutil.copytree(saved, folder)
    return folder


def write_golden(folder: Path) -> None:
    config = read(folder / "config.json")
    is_reranker = config["architectures"][0].endswith("Classification")
    if is_reranker:
        model = hf.AutoModelForSequenceClassification.from_pretrained(folder).eval()
    else:
        model = SentenceTransformer(str(folder), device="cpu").eval()
    numbers = random.Random(0)
    golden = []
    for length in LENGTHS:
        tokens = [numbers.randrange(config["vocab_size"]) for _ in range(length)]
        inputs = {"input_ids": torch.tensor([tokens]), "attention_mask": torch.ones(1, length, dtype=torch.long)}
        vector = model(**inputs).logits if is_reranker else model(inputs)["sentence_embedding"]
        rounded = [round(number, 6) for number in vector[0].tolist()]
        golden.append({"tokens": tokens, "first_segment": length, "vector": rounded})
    write(folder / "golden.json", golden)


def convert_to_mlx(folder: Path, root: str = "", kept: str = "") -> None:
    """Quantises as mlx-embeddings does: names get a root, `Dense` modules join the weights, and subfolders go.

    `kept` is the subfolder that a refused pull asks its user to copy from the original.
    """
    files = {root: folder / "model.safetensors"}
    files |= {f"dense.{nth}.": path for nth, path in enumerate(sorted(folder.glob("*_Dense/model.safetensors")))}
    converted = {}
    for start, path in files.items():
        tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
        for name, tensor in tensors.items():
            own = start + name.removeprefix("linear.")
            converted[own] = mx.array(tensor.numpy())
            if tensor.ndim == 2 and tensor.shape[1] % 32 == 0:
                parts = mx.quantize(converted[own], group_size=32, bits=4)
                for part, array in zip(["weight", "scales", "biases"], parts, strict=True):
                    converted[own.removesuffix("weight") + part] = array
                tensors[name] = torch.tensor(mx.dequantize(*parts, group_size=32, bits=4).tolist())
        save_file(tensors, path, {"format": "pt"})
    write_golden(folder)
    for path in list(folder.iterdir()):
        if path.is_dir() and path.name != kept:
            shutil.rmtree(path)
    mx.save_safetensors(str(folder / "model.safetensors"), converted, {"format": "mlx"})
    write(folder / "config.json", read(folder / "config.json") | {"quantization": {"group_size": 32, "bits": 4}})


def nomic(name: str) -> Path:
    folder = add_modules(save(name, hf.NomicBertModel(hf.NomicBertConfig(**SHAPE))), "mean", [])
    write(folder / "config.json", read(folder / "config.json") | NOMIC_KEYS)
    return folder


def gemma(name: str, **changes: int) -> Path:
    widths = [(HIDDEN, 4 * HIDDEN), (4 * HIDDEN, HIDDEN)]
    dense = [Dense(*pair, bias=False, activation_function=torch.nn.Identity()) for pair in widths]
    folder = save(name, hf.Gemma3TextModel(hf.Gemma3TextConfig(**GEMMA | changes)))
    return add_modules(folder, "mean", dense, PROMPTS)


def sentence_pieces(path: Path, **options: object) -> sentencepiece.SentencePieceProcessor:
    numbers = random.Random(0)
    words = ["the", "two", "spaces", "and", "a", "fine", "ligature", "reading", "cafe", "naive", "The", "Caf"]
    lines = [" ".join(numbers.choices(words, k=8)) for _ in range(200)]
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(lines), model_writer=model, hard_vocab_limit=False, minloglevel=2, **options
    )
    path.write_bytes(model.getvalue())
    return sentencepiece.SentencePieceProcessor(model_proto=model.getvalue())


def add_tokenizer(folder: Path, model_type: str) -> list[list[int]]:
    """Gives a folder the tokenizer that the converter expects of its family, and returns the ids of `TEXTS`."""
    for path in folder.glob("tokenizer*"):
        path.unlink()
    if model_type == "gemma3_text":
        names = {"pad_id": 0, "eos_id": 1, "bos_id": 2, "unk_id": 3, "bos_piece": "<bos>", "eos_piece": "<eos>"}
        spaces = {"add_dummy_prefix": False, "remove_extra_whitespaces": False, "normalization_rule_name": "identity"}
        pieces = sentence_pieces(
            folder / "tokenizer.model", model_type="bpe", vocab_size=320, byte_fallback=True, **names, **spaces
        )
        return [[2, *pieces.encode(text), 1] for text in TEXTS]
    if model_type == "xlm-roberta":
        (folder / "rules.tsv").write_text("FB01\t66 69\nE9\t65\n")
        rules = str(folder / "rules.tsv")
        pieces = sentence_pieces(folder / "sentencepiece.bpe.model", vocab_size=60, normalization_rule_tsv=rules)
        # XLM-RoBERTa's ids are those of SentencePiece plus one, and 3 for an unknown piece.
        return [[0, *(index + 1 if index else 3 for index in pieces.encode(text)), 2] for text in TEXTS]
    word_pieces().save_pretrained(folder)
    return [word_pieces().encode(text) for text in TEXTS]


def convert_to_gguf(source: Path, pooling: str) -> list[list[int]]:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(shutil.copytree(source, Path(temporary) / source.name))
        ids = add_tokenizer(folder, read(folder / "config.json")["model_type"])
        # The converter reads the layout of earlier releases of sentence-transformers.
        modules = sorted(path.name for path in folder.glob("*_Dense"))
        kinds = [(path, "sentence_transformers.models." + path[2:]) for path in ["1_Pooling", *modules]]
        write(folder / "modules.json", [{"path": path, "type": kind} for path, kind in kinds])
        (folder / "1_Pooling").mkdir(exist_ok=True)
        flags = {f"pooling_mode_{mode}": mode == pooling for mode in ["cls_token", "mean_tokens", "lasttoken"]}
        write(folder / "1_Pooling/config.json", flags)
        out = OUT / "gguf" / f"{source.name}.gguf"
        options = ["--outtype", "f32", "--outfile", str(out), "--sentence-transformers-dense-modules"]
        sys.argv = ["convert", str(folder), *options]
        runpy.run_path(str(Path(sys.path[0]) / "convert_hf_to_gguf.py"), run_name="__main__")
    return ids


def make_gguf_files() -> None:
    sys.path.insert(0, sys.argv[2])
    # It recognises pre-tokenizers by the ids of a text, which a tiny vocabulary changes.
    importlib.import_module("conversion.base").TextModel.get_vocab_base_pre = lambda *_: "bert-bge"
    (OUT / "gguf").mkdir(exist_ok=True)
    earlier = OUT.parent / "encoders"
    sources = {
        earlier / "bert": "mean_tokens",
        earlier / "xlmr": "cls_token",
        OUT / "nomic_bert": "mean_tokens",
        OUT / "embedding_gemma": "mean_tokens",
    }
    ids = {source.name: convert_to_gguf(source, pooling) for source, pooling in sources.items()}
    write(OUT / "gguf/tokens.json", {"texts": TEXTS, "ids": ids})


def main() -> None:
    write_golden(nomic("nomic_bert"))
    convert_to_mlx(nomic("nomic_bert_q4"), kept="1_Pooling")
    write_golden(gemma("embedding_gemma"))
    convert_to_mlx(gemma("embedding_gemma_q4", num_key_value_heads=1, query_pre_attn_scalar=24), "model.")
    biases = dict.fromkeys(["attention_bias", "mlp_bias", "norm_bias", "classifier_bias"], True)
    config = hf.ModernBertConfig(**MODERNBERT, **biases, num_labels=1, classifier_pooling="mean")
    write_golden(save("modernbert_reranker", hf.ModernBertForSequenceClassification(config)))
    config = hf.ModernBertConfig(**MODERNBERT, classifier_pooling="mean")
    convert_to_mlx(add_modules(save("modernbert_q4", hf.ModernBertModel(config)), "mean", []), "model.", "1_Pooling")
    write_golden(add_modules(save("mpnet", hf.MPNetModel(hf.MPNetConfig(**MPNET))), "mean", [Dense(HIDDEN, 24)]))
    reranker = hf.MPNetForSequenceClassification(hf.MPNetConfig(**MPNET, num_labels=1))
    convert_to_mlx(save("mpnet_reranker_q4", reranker))
    make_gguf_files()


with torch.no_grad():
    main()
