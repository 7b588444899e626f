"""Reads and rewrites the tables of the manual that come from loads."""

from pathlib import Path

from simulator import Mac

REFERENCE = Path(__file__).parents[2] / "docs/reference"
Row = list[str]


class Table:
    """The table of a page whose header begins with the given text. A relative path is a page of the reference."""

    def __init__(self, page: str | Path, header: str) -> None:
        self.path = REFERENCE / page
        self._header = header

    def header(self) -> str:
        lines = self.path.read_text().split("\n")
        return lines[self._body(lines).start - 2]

    def rows(self) -> list[Row]:
        lines = self.path.read_text().split("\n")
        return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[self._body(lines)]]

    def write(self, rows: list[Row]) -> None:
        lines = self.path.read_text().split("\n")
        lines[self._body(lines)] = map(format_row, rows)
        self.path.write_text("\n".join(lines))

    def _body(self, lines: list[str]) -> slice:
        start = 2 + next(index for index, line in enumerate(lines) if line.startswith(self._header))
        return slice(start, next(index for index in range(start, len(lines)) if not lines[index].startswith("|")))


def format_row(row: Row) -> str:
    return f"| {' | '.join(row)} |"


DETAILS = Path(__file__).with_name("details.md")
RECOMMENDATIONS = Table(Path(__file__).with_name("recommendations.md"), "| chip | memory, GB | model |")
CONTEXTS = Table("models.md", "| model | 16 GB | 24 GB | 32 GB, GPU limit of two thirds | 32 GB | 48 GB | 64 GB |")
# The columns of that table. A context does not depend on the chip.
CONTEXT_MACS = [Mac("M4 Pro", *memory) for memory in ((16, 9), (24, 9), (32, 8), (32, 9), (48, 9), (64, 9))]
COUNTS = Table(DETAILS, "| model | Mac | context | chunk |")
SPEEDS = Table("real-size.md", "| model | Mac | context | modelled prefill")
DRAFTS = Table(DETAILS, "| model | Mac | drafts |")
QWEN4 = Table("real-size.md", "| Mac | context | Qwen 4's prefill |")
BATCHES = Table(DETAILS, "| model | Mac | load |")


def recommendations() -> list[tuple[str, Mac]]:
    """Returns each Mac with its model for agents. Those up to 36 GB get the lower of the two usual GPU limits."""
    return [
        (f"Qwen3.5-{size}", Mac(chip, gib, 8 if gib <= 36 else 9))
        for chip, memories, size, *_ in RECOMMENDATIONS.rows()
        for gib in map(int, memories.split(", "))
    ]


def context_cell(tokens: int) -> str:
    return f"{tokens // 1000}k" if tokens else "–"
