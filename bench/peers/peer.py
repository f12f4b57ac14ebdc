"""What `bench peers` needs from each log system, and trilogue as one of them, with one partition and three copies."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from trilogue.actors.release import RELEASE
from trilogue.bench import limits
from trilogue.bench.harness.system import SystemOptions, running_system
from trilogue.bench.load.callers import Endpoint, trilogue_endpoint
from trilogue.bench.load.driver import CLIENT_CALLS
from trilogue.bench.load.machine import Pids
from trilogue.bench.output.report import Progress

PARTITIONS: Final = 1  # the default of trilogue, and of a topic in Kafka
READING_WORKLOADS: Final = ("history", "cold-reads")  # They need a request that returns a session's last messages.
BULK_WORKLOADS: Final = ("bulk", "chat", "orders")
FOLLOWING_WORKLOADS: Final = tuple(f"read-{name}" for name in BULK_WORKLOADS)  # They need a reader of many sessions.


@dataclass(frozen=True, slots=True)
class PeerDeployment:
    """A running system. `pids` are its servers' PIDs by role. `leader` returns the processes that a failover test kills."""

    endpoint: Endpoint
    version: str
    pids: Pids
    leader: Callable[[], Sequence[int]] = tuple


@dataclass(frozen=True, slots=True)
class Peer:
    """A system that can be compared.

    `acks` describes what an ack means in each configuration. `missing` lists what must be installed first, with the install
    commands. ``deploy(directory, configuration, progress, timeout_s)`` starts the system on loopback. `unsupported` names the
    workloads that the system cannot run, each with the reason. `client_calls` names the client's call where it has a choice.
    """

    name: str
    acks: Mapping[str, str]
    missing: Callable[[], list[str]]
    deploy: Callable[[Path, str, Progress, float], AbstractContextManager[PeerDeployment]]
    client_calls: Mapping[str, str]
    unsupported: Mapping[str, str] = field(default_factory=dict)
    warm_up_s_min: int = 0
    deferral_s: float = 0.0  # how long it may rest after a load, before its background work begins


@contextmanager
def _deploy(directory: Path, configuration: str, progress: Progress, timeout_s: float) -> Iterator[PeerDeployment]:
    with running_system(SystemOptions(data=directory, partitions=PARTITIONS, timeout_s=timeout_s), progress) as system:

        def leader() -> list[int]:
            """Return the PIDs of a SessionActor and a store, because the leader of a compared system both orders and stores."""
            status = system.status()
            partition = status["partitions"][0]
            return [status["actors"][name]["pid"] for name in (partition["actor"] or "", partition["stores"][0])]

        yield PeerDeployment(trilogue_endpoint(system.target), RELEASE, system.target.pids, leader)


TRILOGUE: Final = Peer(
    "trilogue",
    acks={"default": "three copies, all synced"},
    missing=list,
    deploy=_deploy,
    client_calls=CLIENT_CALLS
    | dict.fromkeys(BULK_WORKLOADS, CLIENT_CALLS["bulk"])
    | dict.fromkeys(FOLLOWING_WORKLOADS, "follow, with table"),
    deferral_s=limits.OWN_DEFERRAL_S,
)
