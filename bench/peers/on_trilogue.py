"""Runs trilogue for the comparison, with the defaults of `trilogue up`: one partition and three copies."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from trilogue.actors.release import RELEASE
from trilogue.bench.harness.system import SystemOptions, running_system
from trilogue.bench.limits import OWN_DEFERRAL_S
from trilogue.bench.load.driver import CLIENT_CALLS
from trilogue.bench.load.endpoint import trilogue_endpoint
from trilogue.bench.output.report import Progress
from trilogue.bench.peers.peer import BULK_WORKLOADS, FOLLOWING_WORKLOADS, PARTITIONS, Peer, PeerDeployment


@contextmanager
def _deploy(directory: Path, configuration: str, progress: Progress) -> Iterator[PeerDeployment]:
    with running_system(SystemOptions(data=directory, partitions=PARTITIONS), progress) as system:

        def leader() -> list[int]:
            """Return the PIDs that the failover test kills: a SessionActor and a store.

            Both are killed, because in the compared systems one leader process both orders and stores messages.
            """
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
    deferral_s=OWN_DEFERRAL_S,
)
