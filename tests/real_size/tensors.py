"""Names, types and shapes of a model's tensors, and sparse safetensors files of them."""

import json
import math
import struct
from dataclasses import dataclass, field
from pathlib import Path

ELEMENT_BYTES = {"BF16": 2, "F16": 2, "F32": 4, "U32": 4, "I64": 8}


@dataclass
class Tensors:
    bits: int = 4
    group_size: int = 64
    float_type: str = "BF16"
    entries: dict[str, tuple[str, tuple[int, ...]]] = field(default_factory=dict)
    parameters: int = 0
    # Vectors whose numbers the file has. They come first.
    integers: dict[str, list[int]] = field(default_factory=dict)

    def plain(self, name: str, *shape: int) -> None:
        self.entries[name] = (self.float_type, shape)
        self.parameters += math.prod(shape)

    def norms(self, prefix: str, width: int, *names: str) -> None:
        for name in names:
            self.plain(f"{prefix}.{name}.weight", width)

    def linear(self, name: str, *shape: int) -> None:
        """Adds a quantised matrix, or a stack of them. The last axis is the input's."""
        *rows, columns = shape
        self.entries[f"{name}.weight"] = ("U32", (*rows, columns * self.bits // 32))
        for part in ("scales", "biases"):
            self.entries[f"{name}.{part}"] = (self.float_type, (*rows, columns // self.group_size))
        self.parameters += math.prod(shape)

    def mlp(self, name: str, hidden: int, inner: int, experts: int | None = None) -> None:
        stack = () if experts is None else (experts,)
        self.linear(f"{name}.gate_proj", *stack, inner, hidden)
        self.linear(f"{name}.up_proj", *stack, inner, hidden)
        self.linear(f"{name}.down_proj", *stack, hidden, inner)

    @property
    def bytes(self) -> int:
        return sum(ELEMENT_BYTES[dtype] * math.prod(shape) for dtype, shape in self.entries.values())

    def write_sparse(self, path: Path) -> None:
        """Writes the header, and leaves a hole for the numbers."""
        header: dict[str, object] = {"__metadata__": {"format": "mlx"}}
        end = 0
        vectors = {name: ("I64", (len(numbers),)) for name, numbers in self.integers.items()}
        for name, (dtype, shape) in (vectors | self.entries).items():
            start, end = end, end + ELEMENT_BYTES[dtype] * math.prod(shape)
            header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}
        text = json.dumps(header).encode()
        with path.open("wb") as file:
            file.write(struct.pack("<Q", len(text)) + text)
            file.truncate(file.tell() + end)
            for numbers in self.integers.values():
                file.write(struct.pack(f"<{len(numbers)}q", *numbers))
