"""Blocks of quantised GGUF tensors with the values that ggml's own Python package reads from them.
usage: python3 node/store/tests/make_blocks.py > node/store/tests/blocks.json      (gguf 0.19.0, numpy)"""
import json, sys
import numpy as np
from gguf import GGMLQuantizationType as Q, GGML_QUANT_SIZES, quants

# Where a block has its 16-bit scales, which must be sane numbers; all other bytes may be any.
SCALES = {Q.Q4_0: [0], Q.Q4_1: [0, 2], Q.Q5_0: [0], Q.Q5_1: [0, 2], Q.Q8_0: [0], Q.Q4_K: [0, 2], Q.Q5_K: [0, 2], Q.Q6_K: [208], Q.MXFP4: []}
blocks = {}
for kind, scales in SCALES.items():
    numbers, size = GGML_QUANT_SIZES[kind]
    block = np.array([(i * 151 + 7 * kind.value) % 256 for i in range(size)], dtype=np.uint8)
    for nth, at in enumerate(scales):
        block[at:at + 2] = np.frombuffer(np.float16(0.0123 * (nth + 1)).tobytes(), np.uint8)
    if kind == Q.MXFP4:
        block[0] = 124
    values = quants.dequantize(block.reshape(1, size), kind).reshape(-1)
    assert len(values) == numbers
    blocks[kind.name] = {"code": kind.value, "bytes": block.tolist(), "values": [float(v) for v in values]}
json.dump(blocks, sys.stdout)
