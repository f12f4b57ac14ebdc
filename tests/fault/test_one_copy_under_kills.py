"""Data with one copy grows to three under load, while every kind of process is killed. It then survives its first disk."""

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import cycle, islice
from random import Random

import pytest

from campaigns.background import ThreadWorkload
from campaigns.on_ray import kill_unless_gone
from campaigns.processes import RepeatedCommand
from campaigns.runner import Fault, Strike, in_turn, run_campaign
from history_checker import read_register
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from seeds import seed
from sizes import full_size
from trilogue.client import SyncClient
from trilogue.cluster.running.locate import locate

pytestmark = [pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11"), pytest.mark.starts_first]

ROLES = ("writer", "first store", "command", "supervisor", "new store")
SESSIONS = [f"room-{k}" for k in range(6)]
LAUNCH = """
import contextlib, sys
from trilogue.cluster import launch
running = launch(data=sys.argv[1], timeout_s=600) if sys.argv[2] == "a second launch" else contextlib.nullcontext()
with running, launch(data=sys.argv[1], copies=3, partitions=2, timeout_s=600) as cluster:
    status = cluster.status()
    print([one["copies"] for one in status["partitions"]], len(status["register"]["answering"]), len(status["stores"]))
"""


class OneCopy(LocalSystem):
    """A system with one copy, and the messages that it has acked. Only its first start has the options."""

    def __init__(self, partitions: int, *options: str) -> None:
        super().__init__(partitions, ("--copies", "1", *options))
        self.sent: dict[str, list[bytes]] = {session: [] for session in SESSIONS}
        self.acked_copies: list[int] = []

    def __enter__(self) -> OneCopy:
        super().__enter__()
        self._up_options = ()
        return self

    def client(self) -> SyncClient:
        known = locate(None, self.data)
        return SyncClient("ann", address=",".join(known.addresses), token=known.token)

    def send(self, client: SyncClient, count: int) -> None:
        for session in islice(cycle(SESSIONS), count):
            body = b"%d " % len(self.sent[session]) * 20
            ack = client.send(session, body)
            self.sent[session].append(body)
            assert ack.seq == len(self.sent[session])
            self.acked_copies.append(ack.copies)

    def check_messages(self) -> None:
        """New messages get three copies, and each session has exactly what was acked."""
        with self.client() as client:
            self.send(client, len(SESSIONS))
            assert self.acked_copies[-len(SESSIONS) :] == [3] * len(SESSIONS)
            for session, bodies in self.sent.items():
                assert [one.body for one in client.history(session, limit=len(bodies) + 1)] == bodies

    def check_three_whole_copies(self) -> None:
        eventually(self.is_well, COMMAND_TIMEOUT_S, "all actors have restarted")
        eventually(lambda: not self.lacks(), COMMAND_TIMEOUT_S, self.lacks)
        assert not [note for note in self.verify()["notes"] if "backfilled" in note]
        self.down()
        assert self.verify()["offline"]
        stores = {store.name: self.contents_of(store) for store in self.stores}
        logs = sorted(read_register(self.stores).partitions.items())[-self.partitions :]
        assert len(logs) == self.partitions
        for log, record in logs:
            (replicas,) = record.ranges
            copies = [stores[name].partitions[log] for name in replicas.members]
            committed = max(copy.committed_upto for copy in copies)
            chains = [[frame.crc for frame in copy.frames[:committed]] for copy in copies]
            assert chains == [chains[0]] * 3
            assert (len(chains[0]), [copy.base for copy in copies]) == (committed, [1, 1, 1])


class Growing(ThreadWorkload):
    """Sends messages, and runs `trilogue up --copies 3` until it succeeds."""

    def __init__(self, system: OneCopy, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        up = ["up", "--data", system.data, "--copies", 3, "--timeout", COMMAND_TIMEOUT_S]
        self._command = self.enter_context(RepeatedCommand(up, system.environment))
        self._kills: Counter[str] = Counter()

    def work(self) -> None:
        with self._system.client() as client:
            while not self.is_over.wait(0.05):
                self._system.send(client, len(SESSIONS))

    def progress(self) -> int:
        return len(self._system.acked_copies)

    def growth(self, kills: int) -> Iterator[str]:
        """Grow to three copies, and meanwhile yield the faults of the plan."""
        eventually(lambda: self._command.has_succeeded() or self._is_marked(), COMMAND_TIMEOUT_S, "the growth begins")
        yield from in_turn(ROLES, kills)
        eventually(self._command.has_succeeded, COMMAND_TIMEOUT_S, "the growth ends")

    def _is_marked(self) -> bool:
        return bool(json.loads((self._system.data / "cluster.json").read_bytes()).get("is_adding_copies"))

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Wait for no progress, because the growth would end in the meantime."""
        self._kills["during the growth" if self._is_marked() else "afterwards"] += 1
        yield
        time.sleep(self.dice.uniform(0, 0.3))

    def check(self) -> None:
        print(f"{self.progress():,} messages; kills: {dict(self._kills)}")
        assert self._kills["during the growth"] > 1
        assert not self._is_marked()

    def faults(self) -> dict[str, Fault]:
        return {role: partial(self._aim, role) for role in ROLES}

    def _aim(self, role: str, dice: Random) -> Strike:
        if role == "command":
            self._command.has_succeeded()  # This restarts the command if the last fault has ended it.
            return Strike("trilogue up", self._command.kill)
        name, pid = dice.choice(eventually(lambda: self._victims(role), COMMAND_TIMEOUT_S, f"a {role} runs"))
        return Strike(name, partial(kill_unless_gone, self._system, pid))

    def _victims(self, role: str) -> list[tuple[str, int]]:
        self._command.has_succeeded()
        actors = self._system.status().get("actors", {}).values()
        victims = {
            "writer": [one for one in actors if one.get("partition") is not None],
            "first store": [one for one in actors if one["name"] == "store-1"],
            "new store": [one for one in actors if one["role"] == "store" and one["name"] != "store-1"],
            "supervisor": [one for one in actors if one["role"] == "supervisor"],
        }
        return sorted((one["name"], one["pid"]) for one in victims[role])


@pytest.mark.case("short", marks=pytest.mark.fault("Any process is killed while one copy grows to three"))
@pytest.mark.parametrize(
    ("kills", "partitions", "options"),
    [(5, 1, ("--stores", "1", "--spare-sessions", "0")), full_size(10, 3, ())],
    ids=["short", "full with a spare store"],
)
def test_a_running_system_grows_from_one_copy_under_kills(kills: int, partitions: int, options: tuple[str, ...]) -> None:
    with OneCopy(partitions, *options) as system:
        for command in ("status", "doctor"):
            shown = " ".join((done := system.run(command)).stdout.split() + done.stderr.split())
            assert "only one copy" in shown
            assert "--copies 3" in shown
        with system.client() as client:
            system.send(client, 100 * kills)
        assert set(system.acked_copies) == {1}

        with Growing(system, seed()) as growing:
            run_campaign(growing, growing.growth(kills))

        eventually(system.is_well, COMMAND_TIMEOUT_S, "all actors have restarted")
        eventually(lambda: not system.lacks(), COMMAND_TIMEOUT_S, system.lacks)
        pid = system.pid_of("store-1")
        system.delete_directory("store-1")
        with contextlib.suppress(ProcessLookupError):  # The store may have noticed the loss, and exited.
            system.signal(pid, signal.SIGKILL)
        system.until_replaced("store-1", pid, COMMAND_TIMEOUT_S)
        eventually(lambda: not system.lacks(), COMMAND_TIMEOUT_S, system.lacks)
        system.check_messages()
        assert len(system.status()["spare_sessions"]) <= 1
        assert "one copy" not in system.run("status").stdout
        assert "cannot go down to one copy" in system.try_up("--copies", "1").stderr
        system.check_three_whole_copies()


@pytest.mark.long
@pytest.mark.parametrize("by", ["up", "up on a backup", "launch", "a second launch"])
def test_a_system_with_one_copy_gets_more_copies_and_partitions_at_once(by: str) -> None:
    with OneCopy(1, "--stores", "1", "--spare-sessions", "0") as system:
        with system.client() as client:
            system.send(client, 600)
        if by == "up on a backup":
            assert system.run("backup", "--to", str(system.root / "backup")).returncode == 0
        system.down()
        if by == "up on a backup":
            system.data = system.root / "restored"
            assert system.run("restore", str(system.root / "backup")).returncode == 0
        system.partitions = 2
        if "launch" in by:
            command = [sys.executable, "-c", LAUNCH, str(system.data), by]
            done = subprocess.run(command, env=system.environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
            assert done.stdout.splitlines()[-1:] == ["[3, 3] 3 4"], done.stderr
        system.up(*(() if "launch" in by else ("--copies", "3")))
        status = system.status()
        assert [one["copies"] for one in status["partitions"]] == [3, 3]
        assert len(status["register"]["answering"]) == 3
        system.check_messages()
        system.check_three_whole_copies()
