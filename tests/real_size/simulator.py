"""Builds the simulated device, describes Macs to it, and reads its log."""

import hashlib
import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

SOURCES = Path(__file__).with_name("device")
GIB = 1 << 30
# TFLOPS and GB/s that kernels reach. They are assumptions.
# Chips of other generations get the speeds of the M4 of their tier.
SPEEDS = {"": (3.5, 100), "Pro": (7, 230), "Max": (14, 460), "Ultra": (28, 700)}
M5_FLOPS_FACTOR = 3


@dataclass(frozen=True)
class Mac:
    chip: str
    memory_gib: int
    gpu_twelfths: int = 9

    def __str__(self) -> str:
        limit = "" if self.gpu_twelfths == 9 else f", GPU limit of {self.gpu_twelfths}/12"
        return f"{self.chip} with {self.memory_gib} GB{limit}"

    @staticmethod
    def parse(cell: str) -> "Mac":
        """Reads a cell of the manual, such as `M4 Pro, 32 GB`. A star marks the GPU limit of two thirds."""
        chip, memory = cell.split(", ")
        return Mac(chip, int(memory.split()[0]), 8 if memory.endswith("*") else 9)


@dataclass(frozen=True)
class Libraries:
    device: Path
    host: Path

    @staticmethod
    def build(mlx_headers: Path, folder: Path, clock: str = "clock") -> "Libraries":
        """With the `clock` named `paced_clock`, modelled time passes on the wall's clock too. See also `shared_clock`."""
        folder.mkdir(parents=True, exist_ok=True)
        inputs = [*sorted(SOURCES.iterdir()), mlx_headers / "mlx/version.h"]
        digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()[:12]

        def library(name: str, *sources: str) -> Path:
            path = folder / f"{name}-{digest}.so"
            if not path.exists():
                partial = path.with_suffix(".partial")
                options = ["-std=c++20", "-O1", "-Wall", "-U_FORTIFY_SOURCE", "-shared", "-fPIC"]
                files = [SOURCES / source for source in sources]
                subprocess.run(["c++", *options, "-isystem", mlx_headers, *files, "-o", partial, "-ldl"], check=True)
                partial.rename(path)
            return path

        return Libraries(library(f"device-{clock}", "null_metal.cpp", f"{clock}.cpp"), library("host", "host.cpp"))


@dataclass(frozen=True)
class Evaluation:
    """A line of the device's log; `device/cost.h` explains the counts."""

    waits: bool
    launches: int
    product_rows: int
    chunk_rows: int
    expert_rows: int
    sorted_values: int
    sort_seconds: float
    dense_flops: float
    tiled_flops: float
    counted_values: int
    copied_bytes: int
    moved_bytes: int
    seconds: float
    # Whether the host had waited for all earlier work, so that the GPU idled while this was built.
    starts_idle: bool
    # Modelled time of all work that the host has not waited for, with this evaluation.
    queued_s: float
    # See `device/score_buffers.h`.
    new_score_bytes: int


class Device:
    def __init__(self, mac: Mac, folder: Path) -> None:
        self.log = folder / "device.jsonl"
        self.log.touch()
        self.idle_file = folder / "idle"
        self.wired_bytes = 0
        # MLX's interval for renewing the wiring, when the wired limit was last set; 0 if there is none.
        self.residency_refresh_ms = 0
        self._offset = 0
        generation, _, tier = mac.chip.partition(" ")
        tflops, gb_per_s = SPEEDS[tier]
        self.variables = {
            "NULL_METAL_CHIP": f"Apple {mac.chip}",
            "NULL_METAL_TFLOPS": str(tflops * (M5_FLOPS_FACTOR if generation == "M5" else 1)),
            "NULL_METAL_GB_PER_S": str(gb_per_s),
            "NULL_METAL_GPU_BYTES": str(mac.memory_gib * GIB * mac.gpu_twelfths // 12),
            "NULL_METAL_LOG": str(self.log),
            "NULL_METAL_IDLE": str(self.idle_file),
        }

    def take_evaluations(self) -> list[Evaluation]:
        """Returns those since the last call, and updates `wired_bytes` and `residency_refresh_ms`."""
        with self.log.open("rb") as file:
            file.seek(self._offset)
            lines = [line for line in file if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        evaluations = []
        for entry in map(json.loads, lines):
            if "wired_bytes" in entry:
                self.wired_bytes = entry["wired_bytes"]
                self.residency_refresh_ms = entry["residency_refresh_ms"]
            else:
                evaluations.append(Evaluation(**entry))
        return evaluations


def seconds(evaluations: list[Evaluation]) -> float:
    return sum(evaluation.seconds for evaluation in evaluations)


def launches(evaluations: list[Evaluation]) -> int:
    return sum(evaluation.launches for evaluation in evaluations)


def moved_bytes(evaluations: list[Evaluation]) -> int:
    return sum(evaluation.moved_bytes + 2 * evaluation.copied_bytes for evaluation in evaluations)


def sorted_values(evaluations: list[Evaluation]) -> int:
    return sum(evaluation.sorted_values for evaluation in evaluations)


def idle_waits(evaluations: list[Evaluation]) -> int:
    """Counts the waits with nothing queued behind them, each by the evaluation that ends the GPU's idle time."""
    return sum(evaluation.starts_idle for evaluation in evaluations)


def new_score_bytes(evaluations: list[Evaluation]) -> int:
    return sum(evaluation.new_score_bytes for evaluation in evaluations)


def longest_slice_s(evaluations: list[Evaluation]) -> float:
    """Returns the longest modelled time for which a new request may be held up.

    The engine looks for requests after a wait. One that has just missed that look is behind the work that the next
    wait is for, and behind all that is queued by then.
    """
    return max((evaluation.queued_s for evaluation in evaluations), default=0.0)


def median_chunk(evaluations: list[Evaluation], experts_per_token: int) -> int:
    """Returns the size of the chunk in which the median token reaches the experts."""
    rows = sorted(evaluation.expert_rows for evaluation in evaluations)
    remaining = sum(rows) / 2
    for count in rows:
        remaining -= count
        if remaining <= 0:
            return count // experts_per_token
    return 0


def preloading(*libraries: Path) -> dict[str, str]:
    """The variables that preload these libraries. LD_PRELOAD cannot hold a path with a space, so it gets their names."""
    return {
        "LD_PRELOAD": " ".join(library.name for library in libraries),
        "LD_LIBRARY_PATH": ":".join(str(library.parent) for library in libraries),
    }
