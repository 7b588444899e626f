"""mlx-lm as the peer of `cargo xtask bench gpu`.
usage: gpu_peer.py server ARGUMENTS...      runs mlx_lm.server
       gpu_peer.py loop MODEL               answers each line of JSON with one, from mlx-lm's generation loop"""

import faulthandler
import json
import os
import random
import sys
import time
from typing import Any

# MLX otherwise aborts when changing shapes evict its CUDA graphs. Pomona sets the same for its engine.
os.environ["MLX_ENABLE_CACHE_THRASHING_CHECK"] = "0"

import mlx.core as mx
from mlx import nn
from mlx_lm import load, server
from mlx_lm.generate import generate_step
from mlx_lm.models.cache import ArraysCache, KVCache, make_prompt_cache
from mlx_lm.sample_utils import make_logits_processors, make_sampler

Message = dict[str, Any]

# The words of three letters in the tokenizer of gpu_model.py.
WORDS = range(960, 18536)
# Without Metal, mlx-lm runs recurrent layers token by token, and a long prompt would take minutes.
RECURRENT_PREFILL_TOKENS = 2048
LOAD_TIMEOUT_S = 120


def words(count: int) -> mx.array:
    return mx.array(random.choices(WORDS, k=count))


def pad_attention(cache: list[Any], length: int) -> None:
    """Repeats cached keys and values up to a length: a decode step costs the same whatever they are."""
    for layer in cache:
        if isinstance(layer, KVCache):
            repeated = mx.arange(length - layer.offset) % layer.offset
            layer.update_and_fetch(layer.keys[:, :, repeated], layer.values[:, :, repeated])
    mx.eval([layer.state for layer in cache])


def conversation(model: nn.Module, request: Message) -> Message:
    """Times a prompt, its answer, and the first token of the next turn."""
    cache = make_prompt_cache(model)
    sampling = request["sampling"]
    sampler = make_sampler(sampling["temperature"], top_p=sampling["top_p"], top_k=sampling.get("top_k", 0))
    penalties = make_logits_processors(repetition_penalty=sampling.get("repetition_penalty"))

    def token_times(prompt_tokens: int, tokens: int) -> list[float]:
        prompt = words(prompt_tokens)
        mx.synchronize()
        began = time.perf_counter()
        steps = generate_step(
            prompt, model, max_tokens=tokens, sampler=sampler, logits_processors=penalties, prompt_cache=cache
        )
        times = [time.perf_counter() - began for _ in steps]
        mx.eval([layer.state for layer in cache])
        return times

    context, tokens = request["context"], request["tokens"]
    prefilled = context
    if any(isinstance(layer, ArraysCache) for layer in cache):
        prefilled = min(context, RECURRENT_PREFILL_TOKENS)
    if prefilled < context:
        first_s = token_times(prefilled, 1)[0]
        pad_attention(cache, context)
        times = token_times(1, tokens)
    else:
        times = token_times(context, tokens)
        first_s = times[0]
    return {
        "prefill_tok_s": prefilled / first_s,
        "decode_tok_s": (tokens - 1) / (times[-1] - times[0]),
        "next_turn_s": token_times(request["next_turn"], 1)[0],
    }


def logits(model: nn.Module, tokens: list[int]) -> Message:
    cache = make_prompt_cache(model)
    model(mx.array([tokens[:-1]]), cache=cache)
    return {"logits": model(mx.array([tokens[-1:]]), cache=cache)[0, -1].astype(mx.float32).tolist()}


def loop(folder: str) -> None:
    # This watchdog also ends a process that hangs inside MLX.
    faulthandler.dump_traceback_later(LOAD_TIMEOUT_S, exit=True)
    model, _ = load(folder)
    faulthandler.cancel_dump_traceback_later()
    for line in sys.stdin:
        request = json.loads(line)
        faulthandler.dump_traceback_later(request["timeout_s"], exit=True)
        answer = logits(model, request["logits_of"]) if "logits_of" in request else conversation(model, request)
        faulthandler.cancel_dump_traceback_later()
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    if sys.argv.pop(1) == "server":
        server.main()
    else:
        loop(sys.argv[1])
