"""The machines of `bench scale`: those of a Ray cluster, or simulated ones on this host.

A simulated machine is a control group (cgroups v1 or v2) that limits the processor time of some of the benchmark's processes.
The groups are children of this process's group, so that all of its limits still apply. In v2, a group with processes may have
only *threaded* children, which the cpu controller supports. If the benchmark is killed, the next one removes its groups.

The systems that wait for their turn are frozen. An idle Ray actor uses processor time, and a hundred of them fill a core.
"""

import contextlib
import os
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.bench import limits
from trilogue.cluster.terminal import write_lines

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
        if not self.is_simulated:
            return "machines"
        return "simulated machines" if self.controller else "uncapped simulated machines"

    @property
    def description(self) -> str:
        if not self.is_simulated:
            return "The machines are nodes of the Ray cluster."
        if self.controller is None:
            return f"The machines are simulated and not capped, so more of them add no processor time: {self.why_uncapped}."
        return f"The machines are simulated: each is a control group with {self.cores:g} cores, and all share one disk."

    def as_json(self) -> dict[str, Any]:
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
            raise UsageError("--control applies only to simulated machines: leave it out, or --ray-address and RAY_ADDRESS")
        systems, rest = divmod(self.counts[-1], self.counts[0])
        if systems == 1 or rest:
            raise UsageError("--control needs --machines whose largest number is a multiple of the smallest, like 3,12")
        return systems


def real_fleet(available: int, counts: Sequence[int] | None, cores: float | None) -> Fleet:
    """Use a Ray cluster of `available` machines. By default the count doubles until all are used. Raises `UsageError`."""
    if cores:
        raise UsageError("--cores applies only to simulated machines: leave it out, or --ray-address and RAY_ADDRESS")
    if counts is None:
        most = min(available, limits.MACHINES_MAX)
        first = limits.COPIES if most > limits.COPIES else 1
        counts = sorted({min(first << doublings, most) for doublings in range(most)})
    if max(counts) > available:
        raise UsageError(
            f"--machines {max(counts)}: the Ray cluster has only {counted(available, 'machine')}; "
            "without --ray-address and RAY_ADDRESS, more are simulated on this one"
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


# ------------------------------------------------------------------ control groups


PERIOD_US: Final = 20_000  # A capped process pauses for most of each period. The default of 100 ms would resemble a stall.
GROUP_PREFIX: Final = "trilogue-bench-"
DELEGATE: Final = "run the command under `systemd-run --user --scope -p Delegate=yes`"


@dataclass(frozen=True, slots=True)
class CpuController:
    """The kernel's cpu controller. `home` is the directory of this process's group."""

    version: int
    home: Path

    def usable_cores(self) -> float:
        """Return the number of cores that this process may use, which a container's quota may lower."""
        cores = float(len(os.sched_getaffinity(0)))
        names = ("cpu.max",) if self.version == 2 else ("cpu.cfs_quota_us", "cpu.cfs_period_us")
        for group in (self.home, *self.home.parents):
            with contextlib.suppress(OSError):
                quota, period = " ".join((group / name).read_text() for name in names).split()
                if quota.isdecimal():
                    cores = min(cores, int(quota) / int(period))
        return cores

    @contextlib.contextmanager
    def capped(self, machines: Sequence[Sequence[int]], cores: float) -> Iterator[None]:
        """Let each list of PIDs share `cores` during the `with` block. Raises `Unavailable` with the reason if it cannot."""
        with contextlib.ExitStack() as stack:
            try:
                self._remove_leftovers()
                self._enable(stack)
                for number, pids in enumerate(machines):
                    group = self.home / f"{GROUP_PREFIX}{os.getpid()}-{number}"
                    stack.callback(self._remove, group)
                    self._create(group, round(cores * PERIOD_US))
                    for pid in pids:
                        (group / "cgroup.procs").write_text(str(pid))
            except ProcessLookupError:
                raise Unavailable("a process of the benchmark exited before it was capped") from None
            except OSError as error:
                advice = DELEGATE if self.version == 2 else "run the command as root"
                raise Unavailable(
                    f"no control group can be set up in {self.home} ({error.strerror}): {advice}, or in a privileged container"
                ) from None
            yield

    def _enable(self, stack: contextlib.ExitStack) -> None:
        control = self.home / "cgroup.subtree_control"
        if self.version == 2 and "cpu" not in control.read_text().split():
            control.write_text("+cpu")
            stack.callback(self._disable)

    def _disable(self) -> None:
        if not any(self.home.glob(f"{GROUP_PREFIX}*")):  # Another benchmark would lose its caps.
            with contextlib.suppress(OSError):
                (self.home / "cgroup.subtree_control").write_text("-cpu")

    def _create(self, group: Path, quota_us: int) -> None:
        group.mkdir()
        if self.version == 2:
            (group / "cgroup.type").write_text("threaded")
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))

    def _remove(self, group: Path) -> None:
        """Move the group's processes back, and remove it. A process that is exiting keeps the group busy for a moment."""
        members = group / ("cgroup.threads" if self.version == 2 else "cgroup.procs")
        deadline = time.monotonic() + limits.EXIT_TIMEOUT_S
        while group.exists():
            if time.monotonic() > deadline:
                write_lines(f"trilogue: the control group {group} remains: the next `bench scale` removes it", stderr=True)
                return
            try:
                if ids := members.read_text().split():
                    (self.home / "cgroup.procs").write_text(ids[0])  # A thread's id moves its whole process.
                else:
                    group.rmdir()
            except OSError:
                time.sleep(limits.POLL_S)

    def _remove_leftovers(self) -> None:
        for group in self.home.glob(f"{GROUP_PREFIX}*"):
            owner, _, _ = group.name.removeprefix(GROUP_PREFIX).partition("-")
            if owner.isdecimal() and not psutil.pid_exists(int(owner)):
                with contextlib.suppress(OSError):  # The kernel refuses if the group has processes.
                    group.rmdir()


def cpu_controller(process: Path = Path("/proc/self")) -> CpuController:
    """Find the cpu controller of the process with this /proc directory. Raises `Unavailable` if it has none."""
    try:
        memberships = [line.split(":", 2) for line in (process / "cgroup").read_text().splitlines()]
        paths = {name: Path(path) for _, names, path in memberships for name in names.split(",")}
        version, own = (1, paths["cpu"]) if "cpu" in paths else (2, paths.get(""))
        for line in (process / "mountinfo").read_text().splitlines():
            place, _, source = line.partition(" - ")
            _, _, _, root, mounted_at, *_ = place.split()
            kind, *_, options = source.split()
            fits = kind == "cgroup2" if version == 2 else kind == "cgroup" and "cpu" in options.split(",")
            if fits and own is not None and own.is_relative_to(root):
                home = Path(mounted_at) / own.relative_to(root)
                if version == 2 and "cpu" not in (home / "cgroup.controllers").read_text().split():
                    raise Unavailable(f"the control group {home} lacks the cpu controller: {DELEGATE}")
                return CpuController(version, home)
    except OSError as error:
        raise Unavailable(f"{error.filename} cannot be read: {error.strerror}") from None
    raise Unavailable("no cgroup file system with the cpu controller is mounted")


# ------------------------------------------------------------------ freezing


# The shell's input also ends if the benchmark is killed. A frozen process could not notice that, and would never exit.
READ_THEN_THAW: Final = ("/bin/sh", "-c", 'read -r _; kill -s CONT "$@" 2>/dev/null', "sh")


class Freezer:
    """Processes that are frozen and thawed together. They are also thawed if this process dies."""

    def __init__(self) -> None:
        self._processes: set[psutil.Process] = set()  # Unlike a PID, such an object never comes to mean another process.
        self._thawer: subprocess.Popen[bytes] | None = None

    def add(self, pids: Iterable[int]) -> None:
        for pid in pids:
            with contextlib.suppress(psutil.NoSuchProcess):
                self._processes.add(psutil.Process(pid))

    def freeze(self) -> None:
        """Freeze the processes that still exist. They must not be frozen already."""
        assert self._thawer is None
        self._processes = {process for process in self._processes if process.is_running()}
        if not self._processes:
            return
        command = [*READ_THEN_THAW, *(str(process.pid) for process in self._processes)]
        self._thawer = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
        for process in self._processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()

    def thaw(self) -> None:
        thawer, self._thawer = self._thawer, None
        if thawer is not None:
            thawer.communicate(b"\n")

    @contextlib.contextmanager
    def thawed(self) -> Iterator[None]:
        """Let the processes run during the `with` block. After an exception, they keep running."""
        self.thaw()
        yield
        self.freeze()
