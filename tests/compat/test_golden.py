"""The current code opens everything that each release stored, and continues from there.

If a test here fails after a format change, add a migration. Never regenerate the golden files.
"""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from datetime import date
from decimal import Decimal
from types import SimpleNamespace

import pyarrow.dataset
import pytest

import golden
from golden_app import Basket, Invoice, app
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue.client import ConflictingKey, ConflictingRetry, HistoryTrimmed, SyncClient
from trilogue.cluster.admin.verify.stopped_system import verify_down

WITH_BACKUP = [one for one in golden.RELEASES if (golden.FOLDER / one / "backup.tar.xz").exists()]


class Opened:
    """The current code, running on a release's files. `heads` holds each session's head before any test appended to it."""

    def __init__(self, system, files):
        self.system, self.files = system, files
        self.client = self.connect("reader")
        self.heads = {}

    def connect(self, sender, **options):
        address = ",".join(self.system.run_file()["addresses"])
        return SyncClient(sender, address=address, token=golden.TOKEN, connect_timeout_s=COMMAND_TIMEOUT_S, **options)

    def command(self, *arguments):
        done = self.system.run(*map(str, arguments))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def state(self, session, send=None, after=0):
        return app.state(
            self.client, session, after=self.client.send(session, send) if send else after, timeout_s=COMMAND_TIMEOUT_S
        )


@contextmanager
def started(release, directory, *other_parts):
    system = LocalSystem(golden.PARTITIONS)
    try:
        files = golden.unpack(release, system.root, (directory, *other_parts))
        system.data = system.root / directory
        system.environment["PYTHONPATH"] += f"{os.pathsep}{golden.clock(system.root / 'clock')}"
        system.up()
        opened = Opened(system, files)
        with opened.client:
            opened.heads = opened.client.heads(files.sessions)
            yield opened
    finally:
        system.end()


@pytest.fixture(scope="module", params=golden.RELEASES)
def opened(request):
    with started(request.param, "data", "outbox", "export") as opened:
        yield opened


def need(opened, feature):
    if feature not in opened.files.features:
        pytest.skip(f"this release had no {feature}")


def assert_histories_are_whole(opened):
    assert opened.heads == {session: sent[-1].seq for session, sent in opened.files.sessions.items()}
    for session, sent in opened.files.sessions.items():
        found = opened.client.history(session, after=sent[0].seq - 1, limit=len(sent))
        assert [(one.seq, one.sender, one.body, one.edit) for one in found] == sent, session


@pytest.mark.parametrize("release", WITH_BACKUP)
def test_backup_is_intact_and_has_every_session(release, tmp_path):
    files = golden.unpack(release, tmp_path, ("backup",))
    report = verify_down(tmp_path / "backup", SimpleNamespace(advance=lambda *_: None))
    assert report["problems"] == []
    assert report["counts"]["sessions"] >= len(files.sessions)


@pytest.mark.long
@pytest.mark.parametrize("release", WITH_BACKUP)
def test_backup_is_restored_completely(release):
    with started(release, "backup") as restored:
        assert_histories_are_whole(restored)
        assert restored.client.send("chat", b"today").seq == restored.heads["chat"] + 1


def test_every_message_is_read_as_it_was_sent(opened):
    assert_histories_are_whole(opened)


@pytest.mark.parametrize(("session", "first"), [("bulk", 66), ("ticker", 3)], ids=["compacted", "not compacted"])
def test_trimmed_messages_stay_trimmed(opened, session, first):
    with pytest.raises(HistoryTrimmed) as trimmed:
        opened.client.history(session)
    assert trimmed.value.first_available == first


def test_sessions_continue_with_the_next_seq(opened):
    for session in ("bulk", "ticker", "bytes", "salón/会话 🎈", "room-0", "room-7"):
        assert opened.client.send(session, b"today").seq == opened.files.sessions[session][-1].seq + 1


def test_idempotency_keys_are_honoured(opened):
    assert opened.files.keys
    for session, key, body, seq in opened.files.keys:
        ack = opened.client.send(session, body, key=key)
        assert (ack.seq, ack.duplicate) == (seq, True)
        with pytest.raises(ConflictingKey):
            opened.client.send(session, b"another body", key=key)


def test_an_outbox_file_from_a_released_version_sends_each_message_once(opened):
    """The outbox also keeps its cursor."""
    files = opened.files
    lost_acks = shutil.copytree(files.outbox.parent, files.root / "lost-acks") / files.outbox.name
    for outbox in (files.outbox, lost_acks):
        with opened.connect("carol", outbox=outbox) as carol:
            carol.flush()
            with carol.subscribe(files.cursor["session"], cursor=files.cursor["name"]) as subscription:
                assert next(subscription).seq == files.cursor["next"]
        for session in dict(files.unsent):
            found = opened.client.history(session, after=opened.heads.get(session, 0))
            assert [(one.sender, one.body) for one in found] == [("carol", body) for to, body in files.unsent if to == session]


def test_export_is_continued_without_a_gap_or_a_duplicate(opened):
    files = opened.files

    def rows():
        table = pyarrow.dataset.dataset(files.export, partitioning="hive").to_table(["session", "seq", "sender", "body"])
        return sorted((row["session"], row["seq"], row["sender"], row["body"] or b"") for row in table.to_pylist())

    sent = sorted((session, *one[:3]) for session, messages in files.sessions.items() for one in messages)
    assert rows() == [row for row in sent if row[1] <= files.exported.get(row[0], 0)]
    opened.command("export", "--to", files.export)
    assert [row for row in rows() if row[1] <= opened.heads.get(row[0], 0)] == sent
    opened.command("verify", "--export", files.export)


def test_verify_finds_nothing_wrong(opened):
    opened.command("verify")


def test_edits_and_read_positions_are_kept(opened):
    need(opened, "edits")
    assert [(edit.seq, edit.body) for edit in opened.client.edits("edited")] == [(1, b"the typo"), (2, None)]
    assert opened.client.unread("bob") == {"edited": 2}


def test_conditional_writes_continue_with_the_next_number(opened):
    need(opened, "writes")
    assert opened.client.write("ledger", b"entry 2", sender="bank", n=2).duplicate
    with pytest.raises(ConflictingRetry):
        opened.client.write("ledger", b"another entry", sender="bank", n=2)
    assert opened.client.write("ledger", b"entry 3", sender="bank", n=3).seq == 3


@contextmanager
def handlers_running(system):
    command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", "golden_app:app", "--data", str(system.data)]
    with subprocess.Popen(command, env=system.environment, stdin=subprocess.DEVNULL) as worker:
        try:
            yield
        finally:
            worker.kill()


def test_handlers_continue_with_their_states_timers_and_steps(opened):
    need(opened, "handlers")
    seen = [[1, b"\x80", 0.5, None], [2, b"two", 0.5, None]]
    assert opened.state("dict-1") == {"seen": seen}
    assert opened.state("dataclass-1") == Basket(["thé"], b"\xff")
    assert opened.state("pydantic-1") == Invoice(total=Decimal("19.99"), due=date(2030, 2, 28))
    assert opened.state("timer-1") == {"fired": []}
    with handlers_running(opened.system):
        assert opened.state("dict-1", send=b"three") == {"seen": [*seen, [3, b"three", 0.5, None]]}
        assert opened.state("dataclass-1", send=b"milk") == Basket(["thé", "milk"], b"\xff\xff")
        assert opened.state("pydantic-1", send=b"0.01").total == 20
        assert opened.state("step-1", after=1) == {"result": "paid by the release"}
        eventually(lambda: opened.state("timer-1")["fired"], COMMAND_TIMEOUT_S, "the timer that is due fires")
        assert opened.state("timer-1", send=b"look") == {"fired": [["soon", b"wake up"]]}
        eventually(lambda: opened.client.heads(["tallied"])["tallied"] >= 3, COMMAND_TIMEOUT_S, "the handler's message arrives")
    assert [one.body for one in opened.client.history("tallied")] == [b"1", b"2", b"3"]
