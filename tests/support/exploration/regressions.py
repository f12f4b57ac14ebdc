"""The committed table of seeds that have failed. Each line has a simulation, a seed and a comment."""

from pathlib import Path

COMMENT_CHARS_MAX = 90


def read_regressions(table: Path) -> list[tuple[str, int]]:
    rows = [line.partition("#")[0].split() for line in table.read_text().splitlines()]
    return [(name, int(seed)) for name, seed in filter(None, rows)]


def add_regression(table: Path, name: str, seed: int, anomaly: str) -> None:
    """Append the seed, unless the table has it. Only the anomaly's kind is kept, because its details may name local paths."""
    if (name, seed) not in read_regressions(table):
        kind = anomaly.partition("\n")[0].partition(":")[0][:COMMENT_CHARS_MAX]
        with table.open("a") as file:
            file.write(f"{name} {seed}  # {kind}\n")
