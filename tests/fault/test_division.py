"""An operator adds partitions: to a stopped system, with second thoughts, through a power cut, and beside backups."""

import json
import subprocess
import sys

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue.client import Forbidden, HistoryTrimmed, Rights, SyncClient, new_token

pytestmark = pytest.mark.long

SESSIONS = [f"room-{k}" for k in range(12)]
ROUNDS = 250
LAUNCH = """
import sys
from trilogue.cluster import launch
with launch(partitions=6, data=sys.argv[1]) as cluster:
    print(len(cluster.status()["partitions"]), repr(cluster))
"""


def client_of(system: LocalSystem, token: str = "") -> SyncClient:
    return SyncClient("ann", address=",".join(system.run_file()["addresses"]), token=token or system.token)


def fill(system: LocalSystem) -> dict:
    """Write many frames, remove some messages in every way, and return what is left."""
    with client_of(system) as client:
        for number in range(ROUNDS):
            for session in SESSIONS:
                client.send(session, b"%d" % number, key=str(number))
        for number in range(5):
            client.send("log-1", b"%d" % number)
        client.trim("room-0", before=100)
        client.erase("room-1", 7)
        client.replace("room-2", 7, b"edited")
        client.delete("room-3")
        eventually(lambda: len(client.history("log-1", last=9)) == 2, COMMAND_TIMEOUT_S, "retention has run")
        return contents(client)


def contents(client: SyncClient) -> dict:
    return {session: client.history(session, last=ROUNDS) for session in [*SESSIONS, "log-1"]}


def begin(system: LocalSystem, partitions: int) -> subprocess.Popen:
    command = [sys.executable, "-m", "trilogue.cluster", "up", "--data", str(system.data), "--partitions", str(partitions)]
    process = subprocess.Popen(command, env=system.environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    eventually(lambda: "division" in system.status() or process.poll(), COMMAND_TIMEOUT_S, "the division begins")
    assert not process.poll(), process.stderr.read()
    return process


def test_a_division_can_be_abandoned_and_continues_after_a_power_cut() -> None:
    with LocalSystem(2, ("--keep", "log-*=last:2")) as system:
        before, identity = fill(system), (system.run_file()["addresses"][0], system.token, system.status()["cluster"])
        refused = system.try_up("--partitions", "5")
        assert refused.returncode
        assert "choose 4 or 6" in refused.stderr

        with begin(system, 8) as abandoned:
            system.up("--partitions", "2")
            assert "abandoned" in abandoned.communicate()[1]
        assert len(system.status()["partitions"]) == 2

        with begin(system, 4) as killed:
            killed.kill()
        system.kill_everything()
        system.up("--partitions", "4")
        status = system.status()
        assert (system.run_file()["addresses"][0], system.token, status["cluster"]) == identity
        assert (len(status["partitions"]), len(status["spare_sessions"])) == (4, 1)
        with client_of(system) as client:
            assert contents(client) == before
            assert client.send("room-4", b"3", key="3").seq == 4
            with pytest.raises(HistoryTrimmed):
                client.history("room-0", after=0)
            client.send("log-1", b"5")
            eventually(lambda: [one.seq for one in client.history("log-1", last=9)] == [5, 6], COMMAND_TIMEOUT_S, "retention")
        with client_of(system, new_token(system.token, Rights("eve", read=["room-5"]))) as member:
            with member.follow("*", live=False) as messages:
                assert [*messages] == before["room-5"]
            with pytest.raises(Forbidden):
                member.history("room-6")
        system.verify()


def test_a_backup_of_a_divided_system_is_restored_and_grows_again_at_a_launch() -> None:
    with LocalSystem(1, ("--keep", "log-*=last:2")) as system:
        before = fill(system)
        system.down()
        system.up("--partitions", "2")
        assert system.run("backup", "--to", str(system.root / "backup")).returncode == 0
        system.down()
        system.data, system.partitions = system.root / "restored", 6
        assert system.run("restore", str(system.root / "backup")).returncode == 0
        done = subprocess.run(
            [sys.executable, "-c", LAUNCH, system.data], env=system.environment, capture_output=True, text=True
        )
        assert "6 <Cluster" in done.stdout, done.stderr
        assert json.loads((system.data / "cluster.json").read_text())["divisions"]
        system.up()
        with client_of(system) as client:
            assert contents(client) == before
        system.verify()
