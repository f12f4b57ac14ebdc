"""The SQLite outbox file: its contents after a crash, and the errors when it is unusable."""

import contextlib
import itertools
import os
import resource
import signal
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import OutboxDiskFull, OutboxInUse, OutboxUnusable
from trilogue.client.outbox.durable import AttachmentRow, OutboxCommit, SavedBatch, SavedStreams
from trilogue.client.outbox.sqlite_file import OutboxFile
from trilogue.wire import Batch

PRELUDE = """
import sys
from trilogue.client.outbox.durable import Batch, OutboxCommit, SavedBatch, SavedStreams
from trilogue.client.outbox.sqlite_file import OutboxFile, OutboxInUse, OutboxUnusable
def commit(n, bodies=(b"one",), **more):
    return OutboxCommit({n: SavedBatch(Batch("red", "ann", "secret", n, 0, 0, 1, [*bodies]), [], {})}, **more)
"""


def opened(path: Path) -> OutboxFile:
    return OutboxFile(str(path))


def commit(n: int, *bodies: bytes) -> OutboxCommit:
    return OutboxCommit({n: SavedBatch(Batch("red", "ann", "secret", n, 0, 0, 1, [*bodies]), [], {})})


def bodies_in(file: OutboxFile) -> dict[int, list[bytes]]:
    return {number: batch.messages.bodies for number, batch in file.load().batches.items()}


@pytest.mark.guarantee("G10")
def test_committed_batches_survive_reopening(tmp_path: Path) -> None:
    file = opened(tmp_path / "a.db")
    file.commit(commit(1, b"one", b"two"))
    file.commit(commit(3, b"three"))
    file.close()
    assert sorted(os.listdir(tmp_path)) == ["a.db"]
    assert bodies_in(opened(tmp_path / "a.db")) == {1: [b"one", b"two"], 3: [b"three"]}


def test_one_commit_deletes_and_rewrites_batches_and_saves_the_streams(tmp_path: Path) -> None:
    file, streams = opened(tmp_path / "a.db"), SavedStreams(3, {0: ("secret", [(1, "room\x00")])})
    attachments = [AttachmentRow(n, "shop", [bytes(1 << 20), b"%d" % n]) for n in (1, 3)]
    file.commit(commit(1, b"one")._replace(attachments=attachments[:1]))
    file.commit(commit(2, b"two", b"three")._replace(attachments=attachments[1:]))
    file.commit(commit(2, b"three")._replace(delete=[1], detach=[1], streams=streams, system="here"))
    file.close()
    stored = (file := opened(tmp_path / "a.db")).load()
    assert (bodies_in(file), stored.streams, stored.attachments, stored.system) == (
        {2: [b"three"]},
        streams,
        attachments[1:],
        "here",
    )


@pytest.mark.part("core")
@pytest.mark.guarantee("G10")
def test_saved_messages_survive_kill_9_at_any_moment(tmp_path: Path) -> None:
    """A child process commits batches in a loop and reports each one, until it is killed."""
    program = PRELUDE + textwrap.dedent("""
        file = OutboxFile(sys.argv[1])
        for number in range(1, 1_000_000):
            first_n = 5 * number - 4
            bodies = [b"%d" % n + b"x" * 500 for n in range(first_n, first_n + 5)]
            deleted = {"delete": [first_n - 100], "streams": SavedStreams(first_n - 96)} if number > 20 else {}
            file.commit(commit(first_n, bodies, **deleted))
            print(number, flush=True)
    """)
    path = tmp_path / "a.db"
    for enough in (1, 25, 60):
        path.unlink(missing_ok=True)
        with subprocess.Popen([sys.executable, "-c", program, str(path)], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            printed = [int(line) for line in itertools.islice(process.stdout, enough)]
            process.send_signal(signal.SIGKILL)
            printed += [int(line) for line in process.stdout if line.endswith("\n")]
        file = opened(path)
        stored = file.load()
        file.close()
        for leftover in tmp_path.glob("a.db-*"):
            leftover.unlink()
        settled = stored.streams.last_n
        found = [body for batch in stored.batches.values() for body in batch.messages.bodies]
        numbers = [int(body.rstrip(b"x")) for body in found]
        assert numbers == list(range(settled + 1, settled + 1 + len(numbers))), "no gap, nothing twice"
        assert settled + len(numbers) >= 5 * printed[-1], "every reported commit is in the file"


HOLD = (
    PRELUDE
    + """
file = OutboxFile(sys.argv[1])
file.commit(commit(1))
print("open", flush=True)
sys.stdin.read()
"""
)


@contextlib.contextmanager
def another_process(program: str, path: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the program until it reports that the file is open, and kill it when the block ends."""
    argv = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"
            yield process
        finally:
            process.kill()


def test_the_error_for_a_locked_file_names_the_locking_process_even_through_a_link(tmp_path: Path) -> None:
    file = opened(tmp_path / "a.db")
    (tmp_path / "link.db").symlink_to(tmp_path / "a.db")
    (tmp_path / "hard.db").hardlink_to(tmp_path / "a.db")
    for name in ("a.db", "link.db", "hard.db"):
        with pytest.raises(OutboxInUse, match=f"process {os.getpid()}"):
            opened(tmp_path / name)
    look = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM streams').fetchone()"
    other = subprocess.run([sys.executable, "-c", look, str(tmp_path / "a.db")], capture_output=True, text=True)
    assert "database is locked" in other.stderr, "a refused open must not release the lock"
    file.close()
    opened(tmp_path / "a.db").close()


@pytest.mark.guarantee("G5")
def test_deleting_the_files_beside_the_outbox_file_does_not_let_a_second_process_open_it(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    with another_process(HOLD, path) as process:
        for beside in tmp_path.glob("a.db?*"):
            beside.unlink()
        with pytest.raises(OutboxInUse, match=f"process {process.pid}"):
            opened(path)
    for _ in range(2):
        file = opened(path)
        assert file.load().log_is_lost, "it was killed after its log had been deleted"
        file.close()
    file = opened(path)
    file.load()
    file.commit(OutboxCommit({}, streams=SavedStreams()))
    assert not file.load().log_is_lost, "the old streams get no new messages"
    file.close()


@pytest.mark.guarantee("G10")
def test_a_deleted_wal_is_recreated_by_the_next_commit(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    again = "import os; os.unlink(sys.argv[1] + '-wal'); file.commit(commit(2)); print("
    with another_process(HOLD.replace("print(", again), path):
        pass
    stored = opened(path).load()
    assert [*stored.batches] == [1, 2]
    assert not stored.log_is_lost


@pytest.mark.guarantee("G10")
def test_a_removed_file_is_recreated_with_all_its_contents(tmp_path: Path) -> None:
    path, elsewhere = tmp_path / "a.db", tmp_path / "b.db"
    file = opened(path)
    file.commit(commit(1, b"one"))
    for number, remove in enumerate((path.unlink, lambda: path.rename(elsewhere)), 2):
        remove()
        file.commit(commit(number, b"more"))
        with pytest.raises(OutboxInUse):
            opened(path)
    assert sorted(os.listdir(tmp_path)) == ["a.db", "a.db-wal", "b.db"]
    path.unlink()
    file.close()
    stored = opened(path).load()
    assert [*stored.batches] == [1, 2, 3]
    assert not stored.log_is_lost


@pytest.mark.guarantee("G10")
def test_commits_are_refused_after_the_outbox_file_is_replaced_by_another_file(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    file = opened(path)
    file.commit(commit(1, b"one"))
    path.unlink()
    another = opened(path)
    another.commit(commit(1, b"another"))
    with pytest.raises(OutboxUnusable, match="was replaced while it was in use"):
        file.commit(commit(2, b"two"))
    with pytest.raises(OutboxUnusable, match="was replaced while it was in use"):
        file.close()
    assert Path(f"{path}-wal").exists()
    another.close()
    assert bodies_in(opened(path)) == {1: [b"another"]}


def test_an_exhausted_quota_counts_as_a_full_disk(tmp_path: Path) -> None:
    file, limits = opened(tmp_path / "a.db"), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, limits[1]))
    try:
        with pytest.raises(OutboxDiskFull, match="quota"):
            file.commit(commit(1, bytes(1_000_000)))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    file.commit(commit(1, bytes(1_000_000)))
    file.close()


@pytest.mark.part("core")
@pytest.mark.guarantee("G10")
def test_a_forked_child_neither_holds_the_lock_nor_changes_the_file(tmp_path: Path) -> None:
    """One child runs garbage collection and exits normally. Another child outlives the parent's use of the file."""
    path = tmp_path / "a.db"
    program = PRELUDE + textwrap.dedent("""
        import gc, os
        file = OutboxFile(sys.argv[1])
        file.commit(commit(1))
        out, into = os.pipe()
        lasting = os.fork()
        if lasting == 0:
            os.close(into)
            os.read(out, 1)  # until the parent has ended
            try:
                OutboxFile(sys.argv[1])
            except OutboxInUse as error:
                os._exit("when this one was forked" not in str(error))
            os._exit(1)
        child = os.fork()
        if child == 0:
            try:
                file.commit(commit(2))
            except OutboxUnusable:
                file.close()
                del file
                gc.collect()
                sys.exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        file.commit(commit(2))
        file.close()
        file = OutboxFile(sys.argv[1])  # succeeds although a child is alive
        assert len(file.load().batches) == 2
        file.close()
        os.close(into)
        assert os.waitstatus_to_exitcode(os.waitpid(lasting, 0)[1]) == 0
        print("open", flush=True)
    """)
    with another_process(program, path):
        assert len(opened(path).load().batches) == 2


def fill(path: Path) -> None:
    room = os.statvfs(path.parent)
    path.write_bytes(bytes(room.f_bavail * room.f_frsize))


@pytest.mark.guarantee("G10")
def test_a_full_disk_raises_outbox_disk_full_and_keeps_the_saved_batches(tmp_path: Path) -> None:
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "none", str(tmp_path)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True).returncode != 0:
        pytest.skip("NOT TESTED on a disk that is really full: mounting one takes root")
    try:
        file = opened(tmp_path / "a.db")
        file.commit(commit(1, b"one"))
        with pytest.raises(OutboxDiskFull, match=r"a\.db is full: free some space"):
            file.commit(commit(2, bytes(2_000_000)))
        file.commit(commit(2, b"two"))
        fill(tmp_path / "filler")
        with pytest.raises(OutboxDiskFull):
            file.commit(commit(3, bytes(2_000_000)))
        file.close()
        file = opened(tmp_path / "a.db")
        assert [*file.load().batches] == [1, 2]
        fill(tmp_path / "another")
        with pytest.raises(OutboxDiskFull):
            opened(tmp_path / "b.db")
        file.close()
    finally:
        subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def _newer(path: Path) -> None:
    opened(path).close()
    with sqlite3.connect(path) as database:
        database.execute("PRAGMA user_version = 99")
    database.close()


def _another_database(path: Path) -> None:
    with sqlite3.connect(path) as database:
        database.execute("CREATE TABLE cats (name)")
    database.close()


def _flipped(path: Path) -> None:
    file = opened(path)
    file.commit(commit(1, b"hello, this is a body"))
    file.close()
    data = path.read_bytes()
    assert b"this is a body" in data
    path.write_bytes(data.replace(b"this is a body", b"this is a b0dy"))


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda path: path.write_text("Dear diary, today I was not a database."), "is not an outbox"),
        (_another_database, "cannot be an outbox: it is a database of another program"),
        (_newer, "has format 99.*upgrade"),
        (_flipped, "is damaged: batch 1 fails its CRC"),
        (lambda path: path.mkdir(), "is a directory: name a file"),
        (lambda path: path.write_bytes(b"SQLite format 3\0" + bytes(4096)), "is not an outbox"),
    ],
    ids=["text", "another database", "newer", "a flipped bit", "a directory", "a broken header"],
)
def test_an_invalid_outbox_file_is_refused_and_left_unchanged(
    tmp_path: Path, spoil: Callable[[Path], object], says: str
) -> None:
    path = tmp_path / "a.db"
    spoil(path)
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(OutboxUnusable, match=says):
        opened(path).load()
    assert (path.read_bytes() if path.is_file() else None) == before


def test_the_error_for_a_missing_directory_advises_creating_it(tmp_path: Path) -> None:
    with pytest.raises(OutboxUnusable, match=r"create its directory"):
        opened(tmp_path / "nowhere" / "a.db")


def test_an_unwritable_directory_is_not_reported_as_missing() -> None:
    with pytest.raises(OutboxUnusable, match=r"make its directory writable"):
        opened(Path("/sys/a.db"))


def test_an_empty_file_becomes_an_outbox(tmp_path: Path) -> None:
    (tmp_path / "a.db").touch()
    assert opened(tmp_path / "a.db").load().batches == {}


def test_a_database_error_raises_outbox_unusable(tmp_path: Path) -> None:
    file = opened(tmp_path / "a.db")
    with pytest.raises(OutboxUnusable, match="IntegrityError"):
        file.commit(OutboxCommit({}, cursors=[("ui", "red", None)]))
