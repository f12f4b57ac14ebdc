"""`trilogue backup` and `restore`, against a system in this process: repeated runs, damage, interruptions and wrong places."""

import json
import os
import shutil
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from backed_up import in_process
from backed_up.in_process import NO_BARS, bodies_of, contents, fill, flip, restored, started
from local_system.waiting import eventually
from s3_server import PREFIX
from trilogue.client import DirectoryUnusable, HistoryTrimmed, InvalidSettings
from trilogue.client.direct.write_requests import Writes
from trilogue.cluster import restoring
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.data_tools.backups import unpacking, writing
from trilogue.data_tools.backups.places import Directory, open_place

pytestmark = pytest.mark.starts_first

DEADLINE_S = 120
trilogue, back_up = in_process.trilogue, in_process.back_up


class Killed(BaseException):
    pass


def test_a_repeated_backup_writes_only_what_is_new_also_after_a_restart(trilogue, back_up):
    with started("data", partitions=2) as client:
        sent = fill(client, "room", 1000)
        first = back_up()
        sent += fill(client, "room", 10)
        assert back_up()["bytes"] < first["bytes"] / 50
    with started("data") as client:
        sent += fill(client, "room", 10)
        assert back_up()["bytes"] < first["bytes"] / 50
    assert trilogue("verify", "--data", "backup")["counts"]["messages"] == len(sent)
    assert restored(trilogue, "backup") == sent


def test_erased_and_deleted_text_leaves_with_a_run_that_keeps_no_earlier_state(trilogue, back_up, tmp_path):
    """The sizes include those at which an erasure leaves the frame's size unchanged."""
    texts = [(b"secret %d " % size).ljust(size, b"x") for size in (56, 64, 72)]
    with started("data") as client:
        for text in texts:
            client.send("room", text)
        client.send("gone", b"deleted text")
        kept = fill(client, "other", 1000)
        first = back_up()
        for seq, text in enumerate([*texts, b"deleted text"], 1):
            assert any(text in content for content in contents(tmp_path / "backup").values())
            client.erase("room", seq) if text in texts else client.delete("gone")
            report = back_up(keep_for="none")
            assert not any(text in content for content in contents(tmp_path / "backup").values())
            assert (report["warnings"], report["bytes"] < first["bytes"] / 4) == ([], True)
    assert trilogue("verify", "--backup", "backup")["ok"]
    assert restored(trilogue, "backup", "other") == kept


@pytest.mark.long
def test_a_backup_shrinks_when_the_stores_free_trimmed_messages(trilogue, back_up):
    with started("data") as client:
        sent = fill(client, "room", 700, 100_000)  # This closes a journal file.
        first = back_up()
        client.trim("room", before=691)
        eventually(lambda: back_up()["bytes_in_all"] < first["bytes_in_all"] / 5, DEADLINE_S, "the backup shrinks")
    assert restored(trilogue, "backup", after=690) == sent[690:]
    with started("restored") as client, pytest.raises(HistoryTrimmed):
        client.history("room", after=0)


@pytest.mark.long
def test_a_backup_shrinks_when_the_stores_fold_deleted_messages_and_still_knows_their_seqs(trilogue, back_up, monkeypatch):
    """The folded frames were in several pieces, so the pieces now begin and end inside a span."""
    monkeypatch.setattr(Writes, "write_once", Writes.write)  # Write ids put off a fold for a day.
    with started("data") as client:
        for numbers in (range(1, 400), range(400, 800), range(800, 1200)):
            for n in numbers:
                client.write("gone", b"text", n=n)
            first = back_up()
        client.delete("gone")
        sent = fill(client, "room", 1, 100)
        eventually(lambda: back_up()["bytes_in_all"] < first["bytes_in_all"] / 20, DEADLINE_S, "the backup shrinks")
        back_up("whole")
    with started("data") as client:
        sent += fill(client, "room", 1, 100)
        back_up()
    assert trilogue("verify", "--backup", "backup")["ok"]
    assert trilogue("verify", "--backup", "whole")["ok"]
    assert restored(trilogue, "backup") == sent
    with started("restored") as client:
        assert client.write("gone", b"text", n=1200).seq == 1200
    assert trilogue("verify", "--data", "restored")["ok"]


def test_a_round_that_reads_a_compacted_frame_is_followed_by_another_for_all_partitions(trilogue, back_up):
    """A message arrives in each partition whenever a piece is written."""
    sessions = [f"room {number}" for number in range(8)]
    with started("data", partitions=2) as client:
        client.erase("old", client.send("old", b"erased").seq)

        def send_more(*_):
            for session in sessions:
                client.send(session, b"during the backup")

        run(writing.write_backup(locate(None, "data"), open_place("backup"), SimpleNamespace(advance=send_more)))
    trilogue("restore", "backup", "--data", "restored")
    with started("restored") as client:
        assert all(client.heads(sessions).values())


@pytest.mark.long
def test_many_runs_leave_few_files(trilogue, back_up, tmp_path):
    sent = []
    with started("data") as client:
        for _ in range(40):
            sent += fill(client, "room", 1, 100)
            back_up()
    assert len([*tmp_path.glob("backup/store-1/*")]) <= 10
    assert restored(trilogue, "backup") == sent


def test_a_backup_continues_across_a_division_and_a_new_token(trilogue, back_up, tmp_path):
    with started("data", partitions=1) as client:
        sent = fill(client, "room", 100)
        first = back_up()
    with started("data", partitions=3) as client:
        sent += fill(client, "room", 1)
    (tmp_path / "data" / "token").unlink()
    with started("data"):
        report = back_up()
    assert (len(report["partitions"]), report["bytes_in_all"] < 1.2 * first["bytes_in_all"]) == (3, True)
    assert restored(trilogue, "backup") == sent
    assert (tmp_path / "restored" / "token").read_text() == (tmp_path / "data" / "token").read_text()


def test_a_backup_has_the_remembered_apps_of_its_time(trilogue, back_up, tmp_path):
    with started("data"):
        (tmp_path / "data" / "apps.json").write_text('{"apps": []}')
        back_up()
        trilogue("restore", "backup", "--data", "with")
        (tmp_path / "data" / "apps.json").unlink()
        back_up()
        trilogue("restore", "backup", "--data", "without")
    assert [str(path.parent.name) for path in tmp_path.glob("*/apps.json")] == ["with"]


@pytest.mark.parametrize("harm", [os.unlink, flip, lambda path: os.truncate(path, 9)], ids=["removed", "changed", "cut"])
def test_verify_restore_and_a_start_name_any_missing_or_damaged_file(trilogue, back_up, tmp_path, harm):
    with started("data") as client:
        (tmp_path / "data" / "apps.json").write_text('{"apps": []}')
        fill(client, "room", 300)
        back_up()
    paths = [path.relative_to(tmp_path / "backup") for path in contents(tmp_path / "backup") if "ignore" not in path.name]
    assert len(paths) >= 6
    for path in paths:
        copy = shutil.copytree("backup", tmp_path / "copy")
        harm(copy / path)
        before = contents(copy)
        name = "manifest-" if "manifest" in path.name else path.name
        assert name in trilogue("verify", "--data", copy, fails=True)
        if path.parent.name:
            assert name in trilogue("restore", copy, "--data", "restored", fails=True)
        else:  # The manifest has the content of the other files.
            assert name in trilogue("restore", copy, "--data", f"without-{name}")["warnings"][0]
            assert (tmp_path / f"without-{name}" / "token").read_text() == (tmp_path / "data" / "token").read_text()
        with pytest.raises(DirectoryUnusable, match=r"is a backup|cluster\.json is damaged"), started(copy):
            pass
        assert contents(copy) == before
        shutil.rmtree(copy)


def test_the_next_backup_replaces_a_missing_piece(trilogue, back_up, tmp_path):
    with started("data") as client:
        sent = fill(client, "room", 300)
        back_up()
        min(tmp_path.glob("backup/store-1/journal-*")).unlink()
        back_up()
    assert restored(trilogue, "backup") == sent


class Watched(Directory):
    """A directory that calls `before` ahead of each change."""

    def __init__(self, path, before, *, has_locks=True):
        super().__init__(path)
        self.before, self.has_locks = before, has_locks

    def write(self, path, content):
        self.before()
        super().write(path, content)

    def remove(self, path):
        self.before()
        super().remove(path)

    @contextmanager
    def lock(self):
        yield self.has_locks


def test_a_run_that_is_killed_at_any_step_leaves_a_whole_backup(trilogue, back_up, tmp_path):
    """A copy of the directory before each change is what a kill at that moment would leave."""
    copies = []
    with started("data") as client:
        client.send("erased", b"text")
        old = fill(client, "room", 3)
        back_up()
        client.erase("erased", 1)
        new = old + fill(client, "room", 3)
        place = Watched(tmp_path / "backup", lambda: copies.append(shutil.copytree("backup", f"copy-{len(copies)}")))
        run(writing.write_backup(locate(None, "data"), place, NO_BARS, 0))
        for copy in copies:
            again = shutil.copytree(copy, f"{copy}-again")
            back_up(again, keep_for="none")
            assert trilogue("verify", "--data", again)["ok"]
            assert len([*tmp_path.glob(f"{again}/store-1/[cm]*")]) == 1
    found = [restored(trilogue, copy) for copy in copies]
    assert found == [old] * found.count(old) + [new] * found.count(new)
    assert (found[0], found[-1]) == (old, new)


@pytest.mark.long
def test_a_run_that_another_overtakes_at_any_step_does_no_harm_without_locks(trilogue, tmp_path):
    def write(before=lambda: None):
        client.erase("erased", client.send("erased", b"text").seq)  # Each run replaces a piece.
        return run(writing.write_backup(locate(None, "data"), Watched(tmp_path / "backup", before, has_locks=False), NO_BARS))

    with started("data") as client:
        sent = fill(client, "room", 3)
        write()
        for step in range(5):
            steps = iter(range(100))
            write(lambda: next(steps) == step and write())  # noqa: B023
            assert next(steps) > step
            assert trilogue("verify", "--backup", "backup")["ok"]
    assert restored(trilogue, "backup") == sent


def test_a_place_with_anything_else_is_refused_and_left_unchanged(trilogue, back_up, tmp_path):
    with started("other"):
        back_up("of-other", "other")
    with started("data") as client:
        fill(client, "room", 1)
        for name in ("older", "mixed"):
            back_up(name)
        fill(client, "room", 1)
        back_up("newer")
    trilogue("restore", "older", "--data", "started")
    with started("started"):
        pass
    (tmp_path / "mixed" / "notes.txt").write_text("mine")
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "token").write_text("mine")
    refusals = {"of-other": "another system", "started": "not empty", "mixed": "notes.txt", "foreign": "not empty"}
    trilogue("restore", "older", "--data", "behind")
    with started("behind") as client:
        for count in (0, 5):  # The system is behind the backup, and then ahead of it with other messages.
            for _ in range(count):
                client.send("room", b"other")
            for name, reason in (refusals | {"newer": "lacks"}).items():
                before = contents(tmp_path / name)
                assert reason in back_up(name, "behind", fails=True)
                assert contents(tmp_path / name) == before
        with Directory(tmp_path / "busy").lock():
            assert "in use" in back_up("busy", "behind", fails=True)


def test_the_folders_of_a_file_server_are_ignored(trilogue, back_up, tmp_path):
    for folder in ("backup/.snapshot", "backup/store-1/.snapshot", "restored/.snapshot", "restored/lost+found"):
        (tmp_path / folder).mkdir(parents=True)
    with started("data") as client:
        fill(client, "room", 1)
        back_up()
    assert trilogue("restore", "backup", "--data", "restored")["warnings"] == []


def test_a_system_that_was_restored_from_a_backup_continues_it(trilogue, back_up):
    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
    trilogue("restore", "backup", "--data", "second")
    with started("second") as client:
        sent += fill(client, "room", 3)
        back_up(data="second")
    assert restored(trilogue, "backup") == sent


def test_restore_refuses_wrong_directories(trilogue, back_up):
    with started("data"):
        back_up()
    assert "not empty" in trilogue("restore", "backup", "--data", "data", fails=True)
    assert "the backup itself" in trilogue("restore", "backup", "--data", "backup", fails=True)
    assert "no backup" in trilogue("restore", "typo", "--data", "new", fails=True)
    assert "not a backup" in trilogue("restore", "data", "--data", "new", fails=True)


def test_an_interrupted_restore_does_not_start_and_can_be_repeated(trilogue, back_up, monkeypatch):
    def die(*_, **__):
        raise Killed

    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
    with monkeypatch.context() as patch:
        patch.setattr(unpacking, "write_whole", die)
        with pytest.raises(Killed):
            trilogue("restore", "backup", "--data", "new")
    with pytest.raises(DirectoryUnusable, match="interrupted"), started("new"):
        pass
    trilogue("restore", "backup", "--data", "new")
    with started("new") as client:
        assert bodies_of(client, "room") == sent


@pytest.mark.parametrize("moved", [[], ["store-1"], ["store-1", "token", "cluster.json"], None], ids=str)
def test_a_restore_that_is_killed_at_its_end_can_be_repeated(trilogue, back_up, tmp_path, moved):
    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
    first = trilogue("restore", "backup", "--data", "new")
    if moved is not None:
        (tmp_path / "new" / ".restored").mkdir()
        for name in {"store-1", "token", "cluster.json"}.difference(moved):
            (tmp_path / "new" / name).rename(tmp_path / "new" / ".restored" / name)
    assert trilogue("restore", "backup", "--data", "new") == first
    with started("new") as client:
        assert bodies_of(client, "room") == sent
    assert "not empty" in trilogue("restore", "backup", "--data", "new", fails=True)


def test_restored_data_starts_only_after_a_decision_on_what_retention_would_delete(trilogue, back_up, tmp_path, monkeypatch):
    retention = {"keep_for": "1d", "keep": {"room": "2h", "bills": "1y"}}
    with started("data", **retention) as client:
        fill(client, "room", 1)
        back_up()
    assert trilogue("restore", "backup", "--data", "young")["warnings"] == []
    with started("young"):
        pass
    monkeypatch.setattr(restoring, "wall_us", lambda: time.time_ns() // 1000 + 2 * 86_400 * 10**6)
    [warning] = trilogue("restore", "backup", "--data", "new")["warnings"]
    assert "`--keep 'room=forever' --keep-for forever`" in warning
    for settings in ({}, retention, {"keep_for": "forever"}):
        with pytest.raises(InvalidSettings, match="older than 2h"), started("new", **settings):
            pass
    with started("new", keep_for="forever", keep={"room": "forever"}) as client:
        assert client.retention() == ((("room", 0, 0), ("bills", 365 * 86_400, 0)), 0, 0)
    trilogue("restore", "backup", "--data", "expiring")
    for settings in ({"expire_restored": True}, {}):
        with started("expiring", **settings) as client:
            assert client.retention().keep_s == 86_400


def test_a_backup_in_s3_survives_a_failed_run_and_never_shows_the_credentials(trilogue, back_up, s3):
    url = s3.url.replace("fake:fake", "fake:topsecret")
    with started("data") as client:
        old = fill(client, "room", 300)
        first = back_up(url)
        new = old + fill(client, "room", 3)
        s3.denies = lambda method, key, _: method == "DELETE" or (method != "GET" and "manifest" in key and method != "HEAD")
        assert "topsecret" not in back_up(url, fails=True)
        s3.denies = lambda method, key, _: not key.startswith(PREFIX) and method != "GET"
        trilogue("restore", url, "--data", "before")
        second = back_up(url)
    assert second["bytes"] < first["bytes"] / 20
    assert "topsecret" not in json.dumps([first, trilogue("verify", "--backup", url)])
    assert restored(trilogue, url) == new
    with started("before") as client:
        assert bodies_of(client, "room") == old
