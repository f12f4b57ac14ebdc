"""`make explore`: run the long tests that are not `fixed`, and new seeds of every simulation and property, for a time.

A run can be interrupted, and the next one continues it. The record and the output of failures are in `.exploration/`.
The exit code is 1 while the record has a failure, 2 if exploration could not start, and 128 plus the signal if it was stopped.
"""

import argparse
import importlib
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent / "support"))

from exploration.jobs import SIMULATION_FOLDER
from exploration.planning import budget_s_of
from exploration.record import Refused, load
from exploration.report import report
from exploration.runner import RECORD, Runner


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--minutes", help="explore for this long")
    action.add_argument("--status", action="store_true", help="only print what has failed, and what has not run yet")
    parser.add_argument("--root", type=Path, default=Path(__file__).parents[1], help="the folder that contains tests/")
    options = parser.parse_args()
    try:
        budget_s = None if options.status else budget_s_of(options.minutes)
    except ValueError as error:
        parser.error(str(error))
    os.chdir(options.root)
    sys.path.insert(0, str(SIMULATION_FOLDER.absolute()))
    table = importlib.import_module("simulations")
    try:
        if budget_s is None:
            record, stop_signal = load(RECORD, [*table.SIMULATIONS]), 0
        else:
            runner = Runner([*table.SIMULATIONS])
            runner.explore(budget_s)
            record, stop_signal = runner.record, runner.stop_signal
    except Refused as error:
        parser.exit(2, f"{parser.prog}: error: {error}\n")
    print(report(record, table.replay_command))
    if record.has_failures():
        return 1
    return 128 + stop_signal if stop_signal else 0


if __name__ == "__main__":
    sys.exit(main())
