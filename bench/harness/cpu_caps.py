"""Limits the processor time of the benchmark's own processes with control groups (cgroups v1 or v2), to simulate machines.

1. The groups are children of this process's group, so that all of its limits still apply.
2. In v2, a group with processes may have only *threaded* children. The cpu controller supports those.
3. The groups are removed when the `with` block exits. If the benchmark is killed, the next one removes them.
"""

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.cluster.terminal import write_lines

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
