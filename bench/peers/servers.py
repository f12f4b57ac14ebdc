"""Finds, starts and stops other programs' servers. They listen only on loopback, and never outlive this process."""

import ctypes
import importlib.util
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.client.extras import install_advice
from trilogue.cluster.config.addresses import PORTS, free_port

HOST: Final = "127.0.0.1"
PORTS_TRIED: Final = 50
LOG_TAIL_BYTES: Final = 300
PR_SET_PDEATHSIG: Final = 1

_libc = ctypes.CDLL(None)


def find_server(name: str = "redis-server") -> Path | None:
    """Find the binary `name`. Try its environment variable (such as REDIS_SERVER), this Python's prefix, and PATH."""
    beside = Path(sys.prefix) / "bin" / name
    found = os.environ.get(name.upper().replace("-", "_")) or (beside if beside.exists() else shutil.which(name))
    return Path(found) if found else None


def end_with_the_parent() -> None:
    """Ask the kernel to kill this child process when the thread that started it exits."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def is_program(path: Path | None) -> bool:
    return path is not None and path.is_file() and os.access(path, os.X_OK)


def missing_library(module: str, package: str) -> list[str]:
    return [] if importlib.util.find_spec(module) else [f"{package} is not installed: {install_advice('peers')}"]


def free_ports(count: int) -> list[int]:
    candidates = iter(random.sample(PORTS, count * PORTS_TRIED))
    return [free_port(candidates, HOST) for _ in range(count)]


class PeerServer:
    def __init__(self, command: Sequence[str | Path], log: Path, launcher: Sequence[str] = ()) -> None:
        self._name, self._log = command[0], log
        try:
            with log.open("wb") as output:
                self.process = subprocess.Popen(
                    [*launcher, *command],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=log.parent,
                    preexec_fn=end_with_the_parent,
                )
        except OSError as error:
            raise Unavailable(f"{self._name} cannot be started: {error.strerror}") from None

    def failure(self) -> Unavailable:
        tail = " ".join(self._log.read_text(errors="replace")[-LOG_TAIL_BYTES:].split())
        return Unavailable(f"{self._name} ended with exit code {self.process.returncode}: {tail}")


@contextmanager
def server(command: Sequence[str | Path], log: Path, launcher: Sequence[str] = ()) -> Iterator[PeerServer]:
    """Run a server until the `with` block ends. `launcher` is a command prefix that execs the server."""
    started = PeerServer(command, log, launcher)
    try:
        yield started
    finally:
        started.process.kill()
        started.process.wait()


def wait_until[Value](
    probe: Callable[[], Value | None], what: str, timeout_s: float, servers: Sequence[PeerServer] = ()
) -> Value:
    """Poll `probe` and return its first truthy result. Raises `Unavailable` if a server exits or `timeout_s` passes."""
    deadline = time.monotonic() + timeout_s
    while not (result := probe()):
        for one in servers:
            if one.process.poll() is not None:
                raise one.failure()
        if time.monotonic() > deadline:
            raise Unavailable(f"{what} was not ready within {timeout_s:.0f} s: raise --timeout")
        time.sleep(limits.PEER_POLL_S)
    return result
