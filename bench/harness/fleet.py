"""Decides which machines `bench scale` uses: those of a Ray cluster, or simulated ones on this host."""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.bench import limits
from trilogue.bench.harness.cpu_caps import CpuController, cpu_controller

SIMULATED_COUNTS: Final = (3, 6, 12)
CAPPED_SHARE: Final = 0.75  # of the host's cores; the rest is for Ray, the Supervisors and the kernel


class SystemProcesses(NamedTuple):
    """A system's PIDs for each role, which are dealt to its `machines` in turn."""

    machines: int
    roles: Sequence[Sequence[int]]


@dataclass(frozen=True, slots=True)
class Fleet:
    """The numbers of machines to compare. Simulated machines have a `controller` and `cores` each, or a `why_uncapped`."""

    counts: Sequence[int]
    is_simulated: bool
    controller: CpuController | None = None
    cores: float = 0.0
    why_uncapped: str | None = None

    @property
    def kind(self) -> str:
        """What the machines are called wherever their number is shown."""
        if not self.is_simulated:
            return "machines"
        return "simulated machines" if self.controller else "uncapped simulated machines"

    @property
    def description(self) -> str:
        """A sentence that says what a machine is."""
        if not self.is_simulated:
            return "The machines are nodes of the Ray cluster."
        if self.controller is None:
            return f"The machines are simulated and not capped, so more of them add no processor time: {self.why_uncapped}."
        return f"The machines are simulated: each is a control group with {self.cores:g} cores, and all share one disk."

    def as_json(self) -> dict[str, Any]:
        """Return the description as `--json` writes it."""
        return {"simulated": self.is_simulated, "cores_each": self.cores or None, "why_uncapped": self.why_uncapped}

    def capped(self, *systems: SystemProcesses) -> contextlib.AbstractContextManager[None]:
        """Give each system its own machines, and cap those during the `with` block, if this fleet has caps."""
        if self.controller is None:
            return contextlib.nullcontext()
        machines = [[pid for pids in roles for pid in pids[k::count]] for count, roles in systems for k in range(count)]
        return self.controller.capped(machines, self.cores)

    def control_systems(self) -> int:
        """Return how many of the smallest systems have as many machines as the largest. Raises `UsageError`."""
        if not self.is_simulated:
            raise UsageError("--control applies only to simulated machines: leave it out, or unset RAY_ADDRESS")
        systems, rest = divmod(self.counts[-1], self.counts[0])
        if systems == 1 or rest:
            raise UsageError("--control needs --machines whose largest number is a multiple of the smallest, like 3,12")
        return systems


def real_fleet(available: int, counts: Sequence[int] | None, cores: float | None) -> Fleet:
    """Use a Ray cluster of `available` machines. By default the count doubles until all are used. Raises `UsageError`."""
    if cores:
        raise UsageError("--cores applies only to simulated machines: leave it out, or unset RAY_ADDRESS")
    if counts is None:
        most = min(available, limits.MACHINES_MAX)
        first = limits.COPIES if most > limits.COPIES else 1
        counts = sorted({min(first << doublings, most) for doublings in range(most)})
    if max(counts) > available:
        raise UsageError(
            f"--machines {max(counts)}: the Ray cluster has only {counted(available, 'machine')}; "
            "unset RAY_ADDRESS to simulate more on this one"
        )
    return Fleet(counts, is_simulated=False)


def simulated_fleet(counts: Sequence[int] | None, cores: float | None) -> Fleet:
    """Simulate machines with `cores` each: by default as much as fits this host, up to one core, and with 0 no limit.

    Raises `UsageError` if the machines do not fit, and `Unavailable` if `cores` is given and cannot be enforced.
    """
    counts = counts or SIMULATED_COUNTS
    if cores == 0:
        return Fleet(counts, is_simulated=True, why_uncapped="--cores is 0")
    try:
        controller = cpu_controller()
        with controller.capped([[]], limits.MACHINE_CORES_MIN):
            pass
    except Unavailable as error:
        if cores is not None:
            raise Unavailable(f"--cores {cores:g}: {error}") from None
        return Fleet(counts, is_simulated=True, why_uncapped=str(error))
    usable, most = controller.usable_cores(), max(counts)
    cores = cores or max(limits.MACHINE_CORES_MIN, min(1.0, round(CAPPED_SHARE * usable / most, 3)))
    if cores * most > usable:
        raise UsageError(
            f"{most} machines with {cores:g} cores each exceed this host's {usable:g}: lower --machines or --cores"
        )
    return Fleet(counts, is_simulated=True, controller=controller, cores=cores)
