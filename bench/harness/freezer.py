"""Freezes the systems that wait for their turn. An idle Ray actor uses processor time, and a hundred of them fill a core."""

import contextlib
import subprocess
from collections.abc import Iterable, Iterator
from typing import Final

import psutil

# The shell's input also ends if the benchmark is killed. A frozen process could not notice that, and would never exit.
READ_THEN_THAW: Final = ("/bin/sh", "-c", 'read -r _; kill -s CONT "$@" 2>/dev/null', "sh")


class Freezer:
    """Processes that are frozen and thawed together. They are also thawed if this process dies."""

    def __init__(self) -> None:
        self._processes: set[psutil.Process] = set()  # Unlike a PID, such an object never comes to mean another process.
        self._thawer: subprocess.Popen[bytes] | None = None

    def add(self, pids: Iterable[int]) -> None:
        """Include these processes in each later `freeze`."""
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
        """Let the processes continue, if they are frozen."""
        thawer, self._thawer = self._thawer, None
        if thawer is not None:
            thawer.communicate(b"\n")

    @contextlib.contextmanager
    def thawed(self) -> Iterator[None]:
        """Let the processes run during the `with` block. After an exception, they keep running."""
        self.thaw()
        yield
        self.freeze()
