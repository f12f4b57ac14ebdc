"""Erased text leaves the stores' files, exports and backups, and no restore brings it or a revoked grant back."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pyarrow.parquet as pq
import pytest

from local_system.waiting import eventually
from trilogue import SyncClient, launch
from trilogue.client import UsageError
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.cluster.verify.stopped_system import verify_down
from trilogue.data_tools.backups.manifest import manifests_in, read_manifest
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.restore import restore_backup
from trilogue.data_tools.backups.writing import write_backup
from trilogue.data_tools.export.exporting import ExportSelection, export

PATIENCE_S = 60
WEEK_S = 7 * 86_400


@contextmanager
def running(data: Path) -> Iterator[SyncClient]:
    with (
        launch(data=data, in_process=True, allow_tmpfs=True, partitions=2) as system,
        SyncClient("backend", address=system.address, token=system.token) as client,
    ):
        yield client


def back_up(data: Path, to: Path) -> datetime:
    """Return the time that selects the new state."""
    place = Directory(to)
    run(write_backup(locate(None, data), place, Mock(), WEEK_S))
    return datetime.fromtimestamp((read_manifest(place, manifests_in(place.files())[0]).made_ms + 0.5) / 1000, UTC)


def restore(backup: Path, data: Path, at: datetime | None = None, *later: Path) -> dict[str, Any]:
    return restore_backup(Directory(backup), data, Mock(), at, [*map(Directory, later)])


def has(folder: Path, text: bytes) -> bool:
    try:
        return any(text in path.read_bytes() for path in folder.rglob("*") if path.is_file())
    except FileNotFoundError:  # A store has replaced a file.
        return has(folder, text)


def bodies(client: SyncClient, session: str) -> list[bytes]:
    return [message.body for message in client.history(session, last=100)]


def test_erasing_a_senders_messages_reaches_the_trimmed_ones_in_files_exports_and_backups(tmp_path: Path) -> None:
    data, archive = tmp_path / "data", tmp_path / "export"

    def exported() -> list[bytes]:
        run(export(locate(None, data), str(archive), ExportSelection([], None), Mock()))
        rows = [row for path in archive.rglob("*.parquet") for row in pq.read_table(path).to_pylist()]
        return sorted(row["body"] for row in rows if row["body"])

    with running(data) as client:
        for number in range(3):
            client.send("room", b"secret %d" % number, sender="ann")
            client.send("room", b"public %d" % number, sender="anna")
        client.write("room", b"secret write", n=1, sender="ann")
        client.replace("room", 1, b"secret edit")
        assert len(exported()) == 7
        client.trim("room", before=5)
        assert [client.erase_all("room", sent_by="ann") for _ in range(2)] == [4, 0]
        assert bodies(client, "room") == [b"", b"public 2", b""]
        assert exported() == [b"public 0", b"public 1", b"public 2"]
        back_up(data, tmp_path / "backup")
        assert not has(tmp_path / "backup", b"secret")
        eventually(lambda: not has(data, b"secret"), PATIENCE_S, "the stores have rewritten their files")


@pytest.mark.parametrize("survivor", ["later state", "running system", "moved directory", "other backup"])
def test_a_restore_repeats_erasures_and_revocations_but_undoes_deletions(tmp_path: Path, survivor: str) -> None:
    data, backup, restored = tmp_path / "data", tmp_path / "backup", tmp_path / "restored"
    with running(data) as client:
        for room in ("room", "mistake"):
            client.send_batch(room, [b"hello", b"secret", b"secret draft"], headers=[{}, {"to": "secret"}, {}])
            client.replace(room, 3, b"secret edit")
            for member in ("ann", "bob", "cy", "dee"):
                client.grant(member, room)
        at = back_up(data, backup)
        client.send("room", b"secret, but later")
        for room, seq in ("room", 2), ("room", 3), ("room", 4), ("mistake", 2), ("mistake", 3):
            client.erase(room, seq)
        client.revoke("ann", "room")
        client.grant("bob", "room", write=False)
        client.revoke("cy", "room")
        client.grant("cy", "room")
        client.grant("cy", "new")
        client.forget("$trilogue/grants/dee~")
        client.delete("mistake")
        if survivor == "running system":
            report = restore(backup, restored)
        elif survivor != "moved directory":
            back_up(data, backup if survivor == "later state" else tmp_path / "other")
    moved = data.rename(tmp_path / "moved")
    if survivor != "running system":
        assert survivor == "later state" or not restore(backup, restored)["later_states"]
        report = restore(
            backup, restored, at, *{"moved directory": [moved], "other backup": [tmp_path / "other"]}.get(survivor, [])
        )
    assert report["erased"] == {"room": [2, 3], "mistake": [2, 3]}
    assert report["revoked"] == {"ann": {"room": None}, "bob": {"room": "read"}, "dee": {"room": None, "mistake": None}}
    assert (report["undeleted"], report["warnings"]) == (["mistake"], [])
    assert not has(restored, b"secret")
    with running(restored) as client:
        assert bodies(client, "room") == bodies(client, "mistake") == [b"hello", b"", b""]
        assert [(edit.seq, edit.body) for edit in client.edits("room")] == [(2, None), (3, None)]
        assert [client.grants(member) for member in ("ann", "bob", "cy", "dee")] == [
            {"mistake": "write"},
            {"mistake": "write", "room": "read"},
            {"mistake": "write", "room": "write"},
            {},
        ]
        assert client.send("room", b"again").seq == 4
    assert verify_down(restored, Mock())["problems"] == []


def test_an_erasure_in_another_history_spares_the_message_that_has_its_seq_here(tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with running(data) as client:
        client.send("room", b"secret")
        first = back_up(data, backup)
        client.send("room", b"innocent")
        client.grant("ann", "room")
        second = back_up(data, backup)
    shutil.rmtree(data)
    restore(backup, data, first)
    with running(data) as client:
        client.send("room", b"another")
        client.erase_all("room", sent_by="backend")
        client.grant("ann", "elsewhere")
    report = restore(backup, tmp_path / "restored", second)
    assert (report["erased"], report["revoked"]) == ({"room": [1]}, {})
    with running(tmp_path / "restored") as client:
        assert bodies(client, "room") == [b"", b"innocent"]


def test_the_command_says_what_it_has_repeated_and_what_it_cannot_know(tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"

    def command(name: str, *options: object) -> str:
        line = [sys.executable, "-m", "trilogue.cluster", "restore", backup, "--data", tmp_path / name, *options]
        return " ".join(subprocess.run([*map(str, line)], capture_output=True, text=True, check=True).stdout.split())

    with running(data) as client:
        client.send("room", b"secret")
        client.send("other", b"kept")
        client.send("ann", b"private")
        at = back_up(data, backup)
        client.erase("room", 1)
        client.delete("other")
        client.forget("ann")
    moved = data.rename(tmp_path / "moved")
    assert "no later snapshot was found" in command("blind")
    output = command("restored", "--later", moved)
    assert "repeated 1 erasure: 'room' seq 1 repeated 0 revocations repeated the forgetting of 1 session: 'ann'" in output
    assert "undid the deletion of 1 session: 'other'" in output
    assert "undid the deletion of 2 sessions: 'ann', 'other'" in command("revived", "--later", moved, "--revive", "a*")
    assert json.loads(command("restored", "--later", moved, "--json"))["erased"] == {"room": [1]}
    with pytest.raises(UsageError, match="has no later snapshot"):
        restore(backup, tmp_path / "refused", at, tmp_path / "mistyped")
    with running(moved):
        back_up(moved, backup)
    shutil.rmtree(moved)
    place = Directory(backup)
    later, earlier = (read_manifest(place, path).pieces for path in manifests_in(place.files()))
    for piece in {*later} - {*earlier}:
        (backup / piece.path).write_bytes(b"damaged")
    [warning] = restore(backup, tmp_path / "damaged", at)["warnings"]
    assert "was read only in part" in warning
