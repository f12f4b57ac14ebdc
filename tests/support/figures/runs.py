"""The measurements, and the folder that keeps their results."""

import json
import os
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from figures import RESULT_MARK
from trilogue.actors.release import RELEASE
from trilogue.bench.load.machine import machine_facts
from trilogue.bench.peers.servers import find_server
from trilogue.bench.scenarios.peers import PEERS

ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True, slots=True)
class Run:
    """A `command` as the page shows it. The options in `small` make it brief. `added` has those that name servers."""

    command: str
    small: str = ""
    has_plot: bool = False
    added: tuple[str, ...] = ()

    @property
    def is_benchmark(self) -> bool:
        """Whether this is a `trilogue bench` command, and not a script that calls `report_figures`."""
        return self.command.startswith("trilogue bench ")

    def arguments(self, result: Path) -> list[str]:
        """Return the arguments of Python."""
        program, *words = [*shlex.split(self.command), *self.added]
        if self.is_benchmark:
            plot = ["--plot", str(result.with_suffix(".png"))] if self.has_plot else []
            return ["-m", "trilogue.cluster", *words, "--json", str(result), *plot]
        return [program, *words]


def _bench(command: str, small: str, has_plot: bool = False) -> Run:
    return Run(f"trilogue bench {command}", small, has_plot)


RUNS = {
    "peers": _bench("peers", "--seconds 1 --warm-up 1 --rounds 1"),
    "traffic": _bench(
        "peers --configurations syncing --workloads chat,read-chat,orders,read-orders,read-bulk",
        "--seconds 1 --warm-up 1 --rounds 1",
    ),
    "calls": _bench("calls", "--seconds 1 --rounds 1"),
    "throughput": _bench("throughput", "--messages 5000"),
    "throughput-bulk": _bench("throughput --bulk", "--messages 5000"),
    "throughput-wide": _bench("throughput --sessions 10000", "--messages 5000"),
    "failover": _bench("failover --kills 10", "--kills 1", has_plot=True),
    "failover-store": _bench("failover --kills 10 --kill store", "--kills 1"),
    "neighbours": _bench("chat --workloads neighbours --seconds 4", "--seconds 1"),
    "scale": _bench("scale --control", "--machines 1,2 --seconds 1 --rounds 1", has_plot=True),
    "sessions": _bench("sessions", "--sessions 100"),
    "idle": _bench("idle --seconds 20", "--seconds 1 --after 0"),
    "handlers": _bench("handlers --messages 200000 --probes 500", "--messages 5000 --probes 10 --kills 1 --seconds 1"),
    "recipe": _bench("redis-recipe --compare", "--messages 2000 --crashes 2"),
    "starting": Run("tests/support/figures/starting.py"),
}


def planned(restate: Path | None, *, is_small: bool) -> dict[str, Run]:
    """Return the runs that this machine can make, and print which peers they leave out."""
    runs = {name: replace(run, command=f"{run.command} {run.small}") if is_small else run for name, run in RUNS.items()}
    missing = {peer.name: advice for peer in PEERS if (advice := peer.missing())}
    for name in ("peers", "traffic"):
        runs[name] = replace(runs[name], added=("--peers", ",".join(peer.name for peer in PEERS if peer.name not in missing)))
    if restate is None:
        missing["Restate"] = ["give the path of restate-server as --restate"]
    else:
        runs["calls"] = replace(runs["calls"], added=("--restate", str(restate.absolute())))
    if find_server() is None:
        missing["The Redis recipe"] = ["`make servers` fetches redis-server"]
        del runs["recipe"]
    for name, advice in missing.items():
        print(f"{name} is skipped, and left out of the figures: {'; '.join(advice)}")
    return runs


class NoResult(Exception):
    """A figure needs a run that has no verified result."""


class Results:
    """The results of `runs`, in `folder`. A stamp excludes those of another release, machine or command."""

    def __init__(self, folder: Path, runs: dict[str, Run]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder.absolute()
        self.runs = runs
        self.machine = machine_facts(folder)

    def __getitem__(self, name: str) -> Any:
        self.require(name)
        return json.loads(self.path(name).read_text())

    def require(self, *names: str) -> None:
        """Raise `NoResult` unless each of these runs has a verified result."""
        for name in names:
            if not self.has(name):
                raise NoResult(name)

    def path(self, name: str, suffix: str = ".json") -> Path:
        """Return the path of a run's result, or of another of its files."""
        return self.folder / f"{name}{suffix}"

    def has(self, name: str) -> bool:
        """Return whether the folder has a verified result of this run."""
        stamp = self.path(name, ".verified")
        return self.path(name).exists() and stamp.exists() and stamp.read_text() == self._stamp(name)

    def measure(self, name: str) -> bool:
        """Make a run, and return whether it has passed its verification."""
        run, result, log = self.runs[name], self.path(name), self.path(name, ".log")
        self.path(name, ".verified").unlink(missing_ok=True)
        print(f"{name}: {run.command}", flush=True)
        began_s = time.monotonic()
        code = run_python(run.arguments(result), log)
        lines = log.read_text(errors="replace").splitlines()
        reported = [json.loads(line.removeprefix(RESULT_MARK)) for line in lines if line.startswith(RESULT_MARK)]
        # A script also exits with 1 if a ratio misses its target. The page must show such a figure, and not hide it.
        is_verified = bool(reported) if run.command.startswith("tests/") else code == 0
        if not is_verified:
            print(*lines[-10:], f"{name} FAILED: see {log}", sep="\n", flush=True)
            return False
        if reported:
            result.write_text(json.dumps({key: value for part in reported for key, value in part.items()}, indent=2))
        self.path(name, ".verified").write_text(self._stamp(name))
        print(
            f"{name} took {time.monotonic() - began_s:.0f} s" + (f", and missed its target: see {log}" if code else ""),
            flush=True,
        )
        return True

    def _stamp(self, name: str) -> str:
        run = self.runs[name]
        return json.dumps({"release": RELEASE, "machine": self.machine, "command": [run.command, *run.added]})


def run_python(arguments: list[str], log: Path) -> int:
    """Run Python on this machine alone, whichever system or Ray the environment names, and return its exit code."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "TRILOGUE_"))}
    environment["PYTHONPATH"] = str(ROOT / "tests" / "support")
    command = [sys.executable, *arguments]
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process,
    ):
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.wait()  # Ctrl-C reaches it too, and it needs time to stop its system.
            raise
