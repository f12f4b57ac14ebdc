"""What the comparison needs from each system, and helpers for finding and starting servers."""

import importlib.util
import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.redis_process import HOST, LOG_TAIL_BYTES, PORTS_TRIED, end_with_the_parent
from trilogue.bench.load.endpoint import Endpoint
from trilogue.bench.output.report import Progress
from trilogue.client.extras import install_advice
from trilogue.cluster.config.addresses import PORTS, free_port

PARTITIONS: Final = 1  # the default of trilogue, and of a topic in Kafka
READING_WORKLOADS: Final = ("history", "cold-reads")  # They need a request that returns a session's last messages.
BULK_WORKLOADS: Final = ("bulk", "chat", "orders")
FOLLOWING_WORKLOADS: Final = tuple(f"read-{name}" for name in BULK_WORKLOADS)  # They need a reader of many sessions.


@dataclass(frozen=True, slots=True)
class PeerDeployment:
    """A running system. `pids` are its servers' PIDs by role. `leader` returns the processes that a failover test kills."""

    endpoint: Endpoint
    version: str
    pids: Mapping[str, Sequence[int]]
    leader: Callable[[], Sequence[int]] = tuple


@dataclass(frozen=True, slots=True)
class Peer:
    """A system that can be compared.

    `acks` describes what an ack means in each configuration. `missing` lists what must be installed first, with the install
    commands. ``deploy(directory, configuration, progress)`` starts the system on loopback. `unsupported` names the workloads
    that the system cannot run, each with the reason. `client_calls` names the client's call where it has a choice.
    """

    name: str
    acks: Mapping[str, str]
    missing: Callable[[], list[str]]
    deploy: Callable[[Path, str, Progress], AbstractContextManager[PeerDeployment]]
    client_calls: Mapping[str, str]
    unsupported: Mapping[str, str] = field(default_factory=dict)
    warm_up_s_min: int = 0
    deferral_s: float = 0.0  # how long it may rest after a load, before its background work begins


def is_program(path: Path | None) -> bool:
    """Return whether `path` names an executable file."""
    return path is not None and path.is_file() and os.access(path, os.X_OK)


def missing_library(module: str, package: str) -> list[str]:
    """Return installation advice if this client library is absent."""
    return [] if importlib.util.find_spec(module) else [f"{package} is not installed: {install_advice('peers')}"]


def free_ports(count: int) -> list[int]:
    """Return distinct ports that are free on loopback now."""
    candidates = iter(random.sample(PORTS, count * PORTS_TRIED))
    return [free_port(candidates, HOST) for _ in range(count)]


class PeerServer:
    """A child process that writes its output to `log`."""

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
        """Return an error that quotes the end of the output."""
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


def wait_until[Value](probe: Callable[[], Value | None], what: str, servers: Sequence[PeerServer] = ()) -> Value:
    """Poll `probe` and return its first truthy result. Raises `Unavailable` if a server exits or `UP_TIMEOUT_S` passes."""
    deadline = time.monotonic() + limits.UP_TIMEOUT_S
    while not (result := probe()):
        for one in servers:
            if one.process.poll() is not None:
                raise one.failure()
        if time.monotonic() > deadline:
            raise Unavailable(f"{what} was not ready within {limits.UP_TIMEOUT_S:.0f} s")
        time.sleep(limits.PEER_POLL_S)
    return result
