"""Processes of a workload that come back after a kill."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from random import Random

from campaigns.runner import Strike


def respawn_when_killed() -> int:
    """Return in a child process, with the number of earlier children.

    The parent prints each child's process id, and forks a new child when one is killed. A fork is immediate, whereas a new
    interpreter needs seconds for its imports.
    """
    life = 0
    while child := os.fork():
        print(child, flush=True)
        if not os.WIFSIGNALED(status := os.waitpid(child, 0)[1]):
            sys.exit(os.WEXITSTATUS(status))
        life += 1
    return life


class Respawning:
    """Runs a module that calls `respawn_when_killed`, as a context manager. It must not exit unless `wait` expects that."""

    def __init__(self, name: str, module: str, arguments: Sequence[object], environment: Mapping[str, str]) -> None:
        self.name = name
        command = [sys.executable, "-m", module, *map(str, arguments)]
        self._process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, process_group=0)
        self._pid = 0
        self._may_exit = False

    def __enter__(self) -> Respawning:
        return self

    def __exit__(self, *_: object) -> None:
        has_exited = self.has_exited()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()
        assert self._may_exit or not has_exited, f"{self.name} has exited without being killed"

    @property
    def pid(self) -> int:
        """The process id of the current child."""
        self._pid = self._pid or int(self._process.stdout.readline())
        return self._pid

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self._pid = 0

    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def wait(self, deadline_s: float) -> int:
        """Wait for the program's own end, and return its exit code."""
        self._may_exit = True
        return self._process.wait(deadline_s)


def kill_one_of(programs: Sequence[Respawning], dice: Random) -> Strike:
    victim = dice.choice(programs)
    return Strike(victim.name, victim.kill)


class RepeatedCommand:
    """A `trilogue` command that is repeated until it succeeds. It may be killed, or fail while a killed actor restarts."""

    def __init__(self, arguments: Sequence[object], environment: Mapping[str, str]) -> None:
        self._command = [sys.executable, "-m", "trilogue.cluster", *map(str, arguments)]
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> RepeatedCommand:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def has_succeeded(self) -> bool:
        """Start the command unless it is running or has succeeded."""
        if self._process is None or self._process.poll():
            self._process = subprocess.Popen(self._command, env=self._environment, stdout=subprocess.DEVNULL)
        return self._process.poll() == 0

    def kill(self) -> None:
        self._process.kill()
