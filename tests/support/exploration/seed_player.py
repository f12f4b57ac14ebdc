"""Play seeds of one simulation, and report them as events: `seed_player NAME SECONDS FIRST [REPEATED...]`.

The repeated seeds come first. New seeds follow from `FIRST` on, until the time is over or one of them fails.
"""

import itertools
import signal
import sys
import time

from simulations import SIMULATIONS

from exploration.events import Event, EventWriter

HANGS_S = 900
"""A seed that takes longer ends this process, and so counts as failed."""


def passes(events: EventWriter, name: str, seed: int) -> bool:
    events.write(Event("started", str(seed)))
    signal.alarm(HANGS_S)
    anomalies = SIMULATIONS[name].play(seed).anomalies
    for anomaly in anomalies:
        print(f"seed {seed}: {anomaly}", flush=True)
    events.write(Event("failed", str(seed), anomalies[0]) if anomalies else Event("passed", str(seed)))
    return not anomalies


def main(name: str, seconds: str, first: str, *repeated: str) -> None:
    events = EventWriter()
    SIMULATIONS[name].load()  # A failed import is not the fault of a seed.
    for seed in repeated:
        passes(events, name, int(seed))
    end = time.monotonic() + float(seconds)
    for seed in itertools.count(int(first)):
        if not passes(events, name, seed) or time.monotonic() > end:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
