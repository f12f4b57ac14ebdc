"""A move has one live system at any time, and keeps what depends on the times at which messages were stored."""

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from bounded_system import give_clients
from moving import abandon, closed, export_to, load, located
from trilogue import App, SyncClient, launch, wire
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import ConflictingKey, ImportConflict, Unavailable, UsageError
from trilogue.cluster.running.locate import connection_to
from trilogue.cluster.running.status import gather
from trilogue.data_tools.export.target import ExportTarget
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

IMPATIENT = replace(DEFAULT_LIMITS, request_timeout_ms=700)
app = App("billing")


@app.actor
@dataclass
class Plan:
    paid: int = 0

    def pay(self) -> int:
        self.paid += 1
        return self.paid


@pytest.fixture
def old() -> Iterator[TestSystem]:
    with TestSystem(partitions=3) as system:
        system.client.send("room", b"first", key="once")
        yield system


@pytest.fixture
def new(old) -> Iterator[TestSystem]:
    with TestSystem(partitions=2) as system:
        yield system


def started(data, **settings):
    return launch(in_process=True, data=data, allow_tmpfs=True, listen="127.0.0.1:0", **settings)


def command(*words) -> None:
    done = subprocess.run([sys.executable, "-m", "trilogue.cluster", *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def move(old, new, place, *, last=False, **options):
    export_to(old, place, last=last)
    return load(new, place, **options)


def assert_takes_no_writes(system, reason: str) -> None:
    assert reason in closed(system)
    with SyncClient(sender="ann", address=system.address, token=system.token, limits=IMPATIENT) as client:
        before = client.history("room")
        for write in (
            lambda: client.write("room", b"late", n=1),
            lambda: client.send_batch("room", [b"late"]),
            lambda: client.trim("room", before=2),
            lambda: client.delete("room"),
            lambda: client.grant("bob", "room"),
        ):
            with pytest.raises(Unavailable, match=reason):
                write()
        assert client.history("room") == before != []


@pytest.mark.part("core")
def test_only_one_system_takes_writes_and_an_outbox_waits_for_the_last_round(old, new, tmp_path) -> None:
    assert move(old, new, tmp_path).move == "unfinished"
    waiting = new.client.post("room", b"early")
    assert_takes_no_writes(new, "closed until it has imported the last round")
    assert (closed(old), old.client.send("room", b"second").seq) == ("", 2)
    export_to(old, tmp_path, last=True)
    assert_takes_no_writes(old, "the last round of a move has exported it")
    assert [load(new, tmp_path).move for _ in range(2)] == ["finished"] * 2
    assert (waiting.result().seq, closed(new), bool(closed(old))) == (3, "", True)


@pytest.mark.part("programs")
def test_both_systems_stay_closed_after_restarts_and_the_retention_rules_move(tmp_path) -> None:
    with (
        started(tmp_path / "old", partitions=2, keep={"room": "30d"}, keep_bytes="1GiB") as old,
        started(tmp_path / "new", partitions=1) as new,
    ):
        with SyncClient(sender="ann", address=old.address, token=old.token) as client:
            client.send("room", b"first")
            policy = client.retention()
        move(old, new, tmp_path / "moved")
        export_to(old, tmp_path / "moved", last=True)
    with started(tmp_path / "old") as old, started(tmp_path / "new") as new:
        assert (bool(closed(old)), bool(closed(new))) == (True, True)
        load(new, tmp_path / "moved")
    with started(tmp_path / "new") as new, SyncClient(sender="ann", address=new.address, token=new.token) as client:
        assert client.send("room", b"second").seq == 2
        assert client.retention() == policy._replace(keep_bytes=2 * policy.keep_bytes)


@pytest.mark.part("programs")
def test_the_last_round_waits_until_the_workers_are_stopped(old, new, tmp_path, monkeypatch) -> None:
    give_clients(monkeypatch, workers_leave_ms=0)
    old.start(app)
    assert old.client.actor(Plan, "a").pay.options(key="january")() == 1
    with pytest.raises(UsageError, match="handlers stop billing"):
        export_to(old, tmp_path, last=True)
    assert closed(old) == ""
    monkeypatch.undo()
    old.stop(app)
    move(old, new, tmp_path, last=True)
    new.start(app)
    assert [new.client.actor(Plan, "a").pay.options(key=key)() for key in ("january", "february")] == [1, 2]


@pytest.mark.part("programs")
def test_an_abandoned_last_round_opens_the_source_and_no_target(old, new, tmp_path) -> None:
    export_to(old, tmp_path, last=True)
    assert [abandon(old, tmp_path)["was_closed"] for _ in range(2)] == [True, False]
    assert (load(new, tmp_path).move, old.client.send("room", b"second").seq) == ("unfinished", 2)
    with pytest.raises(UsageError, match="run this command on that system"):
        abandon(new, tmp_path)
    move(old, new, tmp_path, last=True)
    assert new.client.send("room", b"third").seq == 3


@pytest.mark.part("programs")
def test_a_target_takes_only_later_runs_of_its_own_export(old, new, tmp_path) -> None:
    export_to(old, tmp_path / "moved")
    shutil.copytree(tmp_path / "moved", tmp_path / "older")
    move(old, new, tmp_path / "moved")
    export_to(old, tmp_path / "again")
    with TestSystem() as other:
        export_to(other, tmp_path / "other")
    (tmp_path / "rows.csv").write_text("session,sender,body\nnews,ann,hi\n")
    reasons = {"older": "older than", "again": "another export", "other": "from the system", "rows.csv": "closed until"}
    for place, reason in reasons.items():
        with pytest.raises(ImportConflict, match=reason):
            load(new, tmp_path / place)


def test_a_used_system_takes_only_the_messages(old, new, tmp_path) -> None:
    new.client.send("own", b"hi")
    with pytest.raises(ImportConflict, match=r"in use: it has the session 'own'.*--messages-only"):
        move(old, new, tmp_path)
    assert (load(new, tmp_path, messages_only=True).move, new.client.send("room", b"second").seq) == ("", 2)


@pytest.mark.parametrize("messages_only", [False, True])
def test_an_import_stops_if_no_supervisor_can_keep_new_keys_apart(old, new, tmp_path, monkeypatch, messages_only) -> None:
    monkeypatch.setattr("trilogue.cluster.running.changes.notice_deadline", lambda: 0)
    system = located(new)

    async def announce_a_supervisor_that_then_ends() -> None:
        for address in (one["address"] for one in (await gather(system))["stores"]):
            async with connection_to(address, system.trust) as connection:
                await connection.request(wire.Where({"supervisor": address}), timeout_ms=60_000)

    asyncio.run(announce_a_supervisor_that_then_ends())
    with pytest.raises(Unavailable, match="no Supervisor responds"):
        move(old, new, tmp_path, last=True, messages_only=messages_only)
    assert new.client.history("room") == [] if messages_only else closed(new)


@pytest.mark.part("programs")
def test_stored_times_move_and_stay_in_order_across_sessions_and_rounds(old, new, tmp_path) -> None:
    rooms = [f"room-{k}" for k in range(7)]
    for is_last in (False, False, True):
        for room in rooms[::-1] + rooms:
            old.client.send(room, b"hi")
        old.client.replace(rooms[0], 1, b"edited %d" % is_last)
        move(old, new, tmp_path, last=is_last)
    for room in rooms:
        times = [[one.stored_at_us for one in system.client.history(room)] for system in (old, new)]
        assert (times[1], len(times[1])) == (times[0], 6)


@pytest.mark.part("programs")
def test_a_round_reads_no_file_whose_rows_are_present(old, new, tmp_path, monkeypatch) -> None:
    move(old, new, tmp_path)
    export_to(old, tmp_path)
    open_input, opened = ExportTarget.open_input, []
    monkeypatch.setattr(ExportTarget, "open_input", lambda target, path: opened.append(path) or open_input(target, path))
    assert load(new, tmp_path).already_present == 1
    assert [path for path in opened if "/part-" in path] == []


def test_keys_move_with_the_rest_of_their_time(old, new, tmp_path) -> None:
    old.advance(hours=20)
    old.client.send("codes", b"before")
    old.client.send("codes", b"1234", key="trimmed")
    old.client.trim("codes", before=3)
    old.client.send_batch("room", [b"a", b"b"], key="pair")
    old.client.send("room", b"young", key="young", headers={"a": "b"})
    new.advance(to=max(old.now, new.now))
    move(old, new, tmp_path, last=True)
    assert new.client.send("room", b"first", key="once").seq == 1
    assert new.client.send("codes", b"1234", key="trimmed").seq == 2
    assert [ack.seq for ack in new.client.send_batch("room", [b"a", b"b"], key="pair")] == [2, 3]
    with pytest.raises(ConflictingKey):
        new.client.send("codes", b"other", key="trimmed")
    new.advance(hours=5)
    assert new.client.send("room", b"young", key="young", headers={"a": "b"}).seq == 4
    assert new.client.send("room", b"first", key="once").seq == 5


@pytest.mark.part("programs")
def test_sessions_that_an_earlier_round_has_left_out_cannot_follow(old, new, tmp_path) -> None:
    old.advance(hours=1)
    for k in range(8):
        old.client.send(f"news-{k}", b"later")
    move(old, new, tmp_path, exclude=["room"])
    with pytest.raises(ImportConflict, match="'room' has messages that are older"):
        move(old, new, tmp_path)


@pytest.mark.part("programs")
def test_the_export_of_a_restored_source_is_refused(tmp_path) -> None:
    with started(tmp_path / "new") as new:
        with started(tmp_path / "old") as old, SyncClient(sender="ann", address=old.address, token=old.token) as client:
            client.send("room", b"first")
            move(old, new, tmp_path / "moved")
            command("backup", "--data", tmp_path / "old", "--to", tmp_path / "backup")
        command("restore", tmp_path / "backup", "--data", tmp_path / "restored")
        with started(tmp_path / "restored") as restored:
            for place in ("moved", "another"):
                with pytest.raises(ImportConflict, match="restored from a backup"):
                    move(restored, new, tmp_path / place)


@pytest.mark.part("programs")
def test_many_keys_of_one_session_move_across_a_restart_and_the_log_verifies(old, tmp_path) -> None:
    def send_all(client, keys: range) -> list[int]:
        batches = [client.send_batch("busy", [b"a", b"b"], key=f"batch {k}", sender="ann")[0].seq for k in keys]
        return batches + [client.send("busy", b"c", key=f"key {k}", sender="ann").seq for k in keys]

    old.client.send("gone", b"x", key="trimmed")
    old.client.trim("gone", before=2)
    seqs = []
    for keys in range(80), range(80, 160):  # A store lists only fewer senders at once.
        seqs += send_all(old.client, keys)
        old.client.erase("gone", 1)
        old.client.replace("busy", seqs[-1], b"edited", sender="ann")
        with started(tmp_path / "new") as new:
            move(old, new, tmp_path / "moved", last=keys.start > 0)
    with started(tmp_path / "new") as new, SyncClient(sender="ann", address=new.address, token=new.token) as client:
        assert send_all(client, range(80)) + send_all(client, range(80, 160)) == seqs
        assert client.send("gone", b"x", key="trimmed").seq == 1
        command("verify", "--data", tmp_path / "new")
