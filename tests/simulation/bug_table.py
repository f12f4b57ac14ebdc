"""Write ``BUGS.md``, which lists how each planted bug is detected and after how many seeds. `make bugs` runs this.

Each bug runs first with the product's invariants enabled, as in production, and then without them, so that the checker alone
has to detect it.
"""

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parent))
sys.path.append(str(Path(__file__).parents[1] / "support"))

import simulated.bugs as planted
from caspaxos.bugs import (
    REGISTER_BUGS,
    REGISTER_MODEL,
    REGISTER_OWN,
    first_register_anomaly,
    plant_in_register,
)
from planting import first_detection, plant
from real_shells.bugs import REAL_BUGS, first_real_anomaly
from simulated.shrink import anomalies_of, kind_of

TABLE = Path(__file__).with_name("BUGS.md")

ALONE_SEEDS_MAX = 400

HEAD = """\
# Planted bugs and how they are detected

Each planted bug removes one rule from the product. The simulation runs the seeds of one profile, starting at 0, until it
detects an anomaly. *Seeds* is the number of runs needed, and *at most* is the limit that the test allows. *By the checker
alone* repeats this with the product's invariants disabled (at most 400 runs), so only the observations of clients, readers and
the witness count.
The register's bugs have their own simulation (`test_register_simulation.py`), which always runs without the invariants.
The shells' bugs are planted in the real processes (`test_real_shells.py`).
`make bugs` (`tests/simulation/bug_table.py`) generates this page, and a test compares the bug names with the code.

"""

COLUMNS = """\
| bug | what it does | profile | seeds (at most) | found as | by the checker alone |
|---|---|---|---|---|---|
"""

REGISTER_COLUMNS = """\
| bug | what it does | seeds (at most) | found as, by the checker alone |
|---|---|---|---|
"""


REAL_COLUMNS = """\
| bug | what it does | breaks | seeds (at most) | found as |
|---|---|---|---|---|
"""


class Found(NamedTuple):
    """The number of seeds needed to detect a bug (0 if it was not detected), and the anomaly found."""

    seeds: int
    anomaly: str

    def __str__(self) -> str:
        return f"{self.seeds}: {kind_of(self.anomaly)}" if self.seeds else "not found"


def first_anomaly(name: str, without_invariants: bool = False, known: int = 0) -> Found:
    """Run seeds until one detects the bug, starting with the `known` one. The bug stays planted, so use a separate process."""
    bug = planted.BUGS[name]
    plant(bug.patches)
    if without_invariants:
        plant(planted.without_invariants())
    seeds = range(min(bug.seeds, ALONE_SEEDS_MAX) if without_invariants else bug.seeds)
    for seed in (*seeds[known - 1 : known], *seeds):
        if found := first_detection(anomalies_of(seed, bug.profile)):
            return Found(seed + 1, found)
    return Found(0, "")


def row(name: str) -> tuple[bool, str]:
    """Return whether the bug was detected, and its table row. The bug stays planted, so use a separate process."""
    bug, found, alone = planted.BUGS[name], first_anomaly(name), first_anomaly(name, without_invariants=True)
    what = bug.what + (" (in the glue)" if bug.glue else "")
    seeds = f"{found.seeds or '**none**'} ({bug.seeds})"
    return found.seeds > 0, f"| `{name}` | {what} | {bug.profile} | {seeds} | {kind_of(found.anomaly)} | {alone} |"


def register_row(name: str) -> tuple[bool, str]:
    """Like `row`, for a bug in the register."""
    bug = REGISTER_BUGS[name]
    plant_in_register(name)
    seeds, anomaly = first_register_anomaly(name)
    return seeds > 0, f"| `{name}` | {bug.what} | {seeds or '**none**'} ({bug.seeds}) | {kind_of(anomaly)} |"


def real_row(name: str) -> tuple[bool, str]:
    """Like `row`, for a bug in the shells."""
    bug, (seeds, anomaly) = REAL_BUGS[name], first_real_anomaly(name)
    cells = f"{bug.what} | {bug.promise} | {seeds or '**none**'} ({bug.seeds}) | {kind_of(anomaly)}"
    return seeds > 0, f"| `{name}` | {cells} |"


def table(rows: dict[str, str]) -> str:
    """Render the whole page."""
    parts = [HEAD]
    for title, names in (
        ("Bugs from the log's model", planted.LOG_MODEL),
        ("Bugs in stores, sequencer, client and readers", planted.OWN),
    ):
        parts.append(f"## {title}\n\n{COLUMNS}" + "\n".join(rows[name] for name in names) + "\n\n")
    for title, names in (("Bugs from the register's model", REGISTER_MODEL), ("Other bugs in the register", REGISTER_OWN)):
        parts.append(f"## {title}\n\n{REGISTER_COLUMNS}" + "\n".join(rows[name] for name in names) + "\n\n")
    parts.append(f"## Bugs in the shells\n\n{REAL_COLUMNS}" + "\n".join(rows[name] for name in REAL_BUGS) + "\n\n")
    absent = "\n".join(f"- `{name}`: {why}." for name, why in planted.ABSENT.items())
    return "".join(parts) + f"Not planted:\n\n{absent}\n"


def known_seeds(page: str, without_invariants: bool = False) -> dict[str, int]:
    """Return the number of seeds that each bug needed, according to an existing page."""
    cells = {name: line.split(" | ")[-1 if without_invariants else 3] for name, line in rows_of(page).items()}
    seeds = {name: cell.partition(" ")[0].removesuffix(":") for name, cell in cells.items()}
    return {name: int(seed) for name, seed in seeds.items() if seed.isdigit()}


def rows_of(page: str) -> dict[str, str]:
    """Return the rows of an existing page by bug name."""
    return {line.split("`")[1]: line for line in page.splitlines() if line.startswith("| `")}


def main() -> int:
    """Return exit code 0 if all bugs were detected, and 1 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="BUG", help="update only these bugs' rows (default: all)")
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args()
    every = [*planted.BUGS, *REGISTER_BUGS, *REAL_BUGS]
    names = options.names or every
    rows = rows_of(TABLE.read_text()) if options.names and TABLE.exists() else {}
    missing = []
    with ProcessPoolExecutor(options.processes, max_tasks_per_child=1) as pool:
        kinds = {**dict.fromkeys(REGISTER_BUGS, register_row), **dict.fromkeys(REAL_BUGS, real_row)}
        runs = [pool.submit(kinds.get(name, row), name) for name in names]
        for name, run in zip(names, runs, strict=True):
            was_found, rows[name] = run.result()
            print(rows[name], flush=True)
            missing += [] if was_found else [name]
    TABLE.write_text(table({**dict.fromkeys(every, ""), **rows}))
    print(f"{len(names)} bugs, not found: {', '.join(missing) or 'none'}; see {TABLE}")
    return int(bool(missing))


if __name__ == "__main__":
    sys.exit(main())
