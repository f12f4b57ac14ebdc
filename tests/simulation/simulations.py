"""The table of all seeded simulations, which `soak.py`, `replay.py`, `make explore` and the regression seeds share.

An entry names its code as `module:attribute`. That is imported on first use, because some need Arrow, pandas or actor classes.
"""

import argparse
import sys
import traceback
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

TESTS = Path(__file__).parents[1]
sys.path += [str(TESTS / folder) for folder in ("simulation", "support", "model", "fuzz")]

DEFAULT = "partition"


class Played(NamedTuple):
    """The result of one seed. `covered` counts the faults and transitions that occurred."""

    anomalies: list[str]
    covered: Counter[str]


@dataclass(frozen=True)
class Simulation:
    """A simulation whose `code` is a function from a seed to its anomalies. Subclasses run other kinds of code."""

    description: str
    code: str

    def load(self) -> Any:
        return resolve_name(self.code)

    def play(self, seed: int) -> Played:
        """Run one seed. An exception in the run counts as an anomaly, but one in the import is raised."""
        code = self.load()
        try:
            return self._play(code, seed)
        except Exception as error:
            return Played([f"crash: {error!r}\n{traceback.format_exc()}"], Counter())

    def _play(self, code: Any, seed: int) -> Played:
        return Played(code(seed), Counter())


class Partition(Simulation):
    """`code` is a `PartitionRun`."""

    def _play(self, code: Any, seed: int) -> Played:
        run = code(seed)
        anomalies = run.play().anomalies
        covered = Counter(run.covered)
        covered["simulated ms in all"] += run.now
        covered.update(f"history: {fact[0]}" for fact in run.history)
        return Played(anomalies, covered)


class Handlers(Simulation):
    """`code` is a `HandlerRun`."""

    def _play(self, code: Any, seed: int) -> Played:
        run = code(seed)
        return Played(run.play(), run.world.covered)


@dataclass(frozen=True)
class RealShells(Simulation):
    """`code` is a `SystemRun`, and `plan` generates its faults."""

    plan: str = "real_shells.seeded_run:plan_of"

    def plan_of(self, seed: int) -> Any:
        return resolve_name(self.plan)(seed)

    def outcome_of(self, seed: int, **options: Any) -> Any:
        """Run one seed with the options of `real_shells.seeded_run.play`."""
        play = resolve_name("real_shells.seeded_run:play")
        return play(seed, self.plan_of(seed), kind=self.load(), **options)

    def _play(self, code: Any, seed: int) -> Played:
        outcome = self.outcome_of(seed)
        return Played(outcome.anomalies, Counter(outcome.covered))


SIMULATIONS: dict[str, Simulation] = {
    DEFAULT: Partition("the state machines of one partition", "simulated.seeded_run:PartitionRun"),
    "real": RealShells("the real processes", "real_shells.seeded_run:SystemRun"),
    "real-handlers": RealShells("real workers with handlers", "real_shells.handlers:HandlerSystemRun"),
    "real-calls": RealShells("real callers of durable actors", "real_shells.calls:CallsSystemRun"),
    "large-values": RealShells("large arguments and results between actors", "real_shells.large_values:LargeValuesRun"),
    "gateways": RealShells("real gateways and their reference model", "real_shells.gateways:GatewaySystemRun"),
    "lost-responses": RealShells("real gateways whose responses are lost", "real_shells.gateways:LostResponsesRun"),
    "batches": RealShells("batches of messages", "real_shells.batches:BatchesRun"),
    "traffic": RealShells("short sessions with several senders, headers and keys", "real_shells.traffic:TrafficRun"),
    "recent-reads": RealShells("reads of recent messages during edits and trims", "real_shells.recent:RecentReadsRun"),
    "listings": RealShells("session listings and reads by time", "real_shells.finding:FindingRun"),
    "imports": RealShells("imports that are interrupted and repeated", "real_shells.imports:ImportRun"),
    "slow-syncs": RealShells("slow disks, with several frames in flight", "real_shells.slow_syncs:SlowSyncsRun"),
    "features": RealShells("patterns, datasets, headers and retention rules", "real_shells.features:FeaturesRun"),
    "long-calls": RealShells("calls that stream, wait and are stopped", "real_shells.long_calls:LongCallsRun"),
    "jobs": RealShells("batch jobs with limits, stops and deploys", "real_shells.jobs:JobsRun", "real_shells.jobs:jobs_plan"),
    "growth": RealShells("growing actors on many workers", "real_shells.growth:GrowthRun", "real_shells.growth:growth_plan"),
    "division": RealShells("divisions of partitions", "real_shells.division:DivisionRun", "real_shells.division:division_plan"),
    "one-copy": RealShells("growth from one copy", "real_shells.one_copy:OneCopyRun", "real_shells.one_copy:one_copy_plan"),
    "moves": RealShells("replicas that move between stores", "real_shells.moves:MovesRun", "real_shells.moves:moves_plan"),
    "handlers": Handlers("the handlers' dispatcher", "handled.seeded_run:HandlerRun"),
    "shares": Handlers("handlers on workers that divide partitions", "handled.shared_run:SharedRun"),
    "logs": Handlers("handlers with timers and steps in record logs", "handled.logged_run:LoggedRun"),
    "backlog": Handlers("handlers whose sessions wait for their turns", "handled.backlog_run:BacklogRun"),
    "calls": Handlers("calls to durable actors", "called.seeded_run:CallsRun"),
    "register": Simulation("the register's proposers and acceptors", "caspaxos.world:play"),
    "register-growth": Simulation("a register that grows to three voters", "caspaxos.world:play_growing"),
    "log-model": Simulation("the model of the replicated log", "model_runs:play_log"),
    "one-copy-model": Simulation("the log's model while one copy grows to three", "model_runs:play_one_copy"),
    "methods": Simulation("a random concurrent method, interrupted at every point", "model_runs:play_method"),
    "stopped-methods": Simulation("a random concurrent method that is stopped and crashes", "model_runs:play_stopped_method"),
    "deploys": Simulation("a random method that is edited twice while its call runs", "model_runs:play_deploys"),
    "agency": Simulation("calls that fail, are resumed and are stopped, over weeks", "model_runs:play_agency"),
    "lifecycle": Simulation("data that is deleted, copied and restored", "model_runs:play_lifecycle"),
    "fuzz": Simulation("new inputs for a parser of external input", "fuzz:play"),
}
"""The simulations, by the name of the option that selects them."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add an option for each simulation. The chosen name is stored as `simulation`."""
    options = parser.add_argument_group("simulations").add_mutually_exclusive_group()
    for name, simulation in SIMULATIONS.items():
        options.add_argument(f"--{name}", dest="simulation", action="store_const", const=name, help=simulation.description)
    parser.set_defaults(simulation=DEFAULT)


def replay_command(name: str, seed: int) -> str:
    return f".venv/bin/python tests/simulation/replay.py {seed} --{name}"
