"""Measure everything that docs/reference/benchmarks.md shows, and rewrite its figures and those of the README.

Results that are already in the folder are kept, so the same command continues an interrupted or failed run. After a change of
the source, delete the folder. The pages change only when every run has passed its verification. If runs are
named, only they must pass, and the figures that need a run without a result stay as they are.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from figures.pages import write_pages
from figures.runs import ROOT, RUNS, Results, planned
from trilogue.actors.release import RELEASE


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="make figures FIGURES=…", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="RUN", help=f"make only these runs, even if they have a result: {', '.join(RUNS)}"
    )
    parser.add_argument("--restate", type=Path, metavar="PATH", help="the restate-server to compare with")
    parser.add_argument("--folder", type=Path, help="where the results are kept (default: build/figures/RELEASE)")
    parser.add_argument("--small", action="store_true", help="try the runs at tiny sizes, and write the pages into the folder")
    options = parser.parse_args(arguments)
    runs = planned(options.restate, is_small=options.small)
    if unknown := [name for name in options.names if name not in runs]:
        parser.error(f"{', '.join(unknown)}: choose among {', '.join(runs)}")
    results = Results(options.folder or ROOT / "build" / "figures" / ("small" if options.small else RELEASE), runs)
    due = options.names or [name for name in runs if not results.has(name)]
    failed = [name for name in due if not results.measure(name)]
    if failed:
        print(f"The pages are unchanged, because these runs have no verified result: {', '.join(failed)}")
        return 1
    write_pages(results, results.folder if options.small else ROOT)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
