"""A place that keeps earlier states, one that is short of space, and one that several copies of a system write to."""

import re
import shutil
import time
from datetime import UTC, datetime
from functools import partial
from unittest.mock import Mock

import pytest

from backed_up import in_process
from backed_up.in_process import NO_BARS, bodies_of, contents, fill, flip, history_at, restored, started
from local_system.waiting import eventually
from trilogue.cli import main as cli
from trilogue.client import DirectoryUnusable, NotAuthorized, SyncClient
from trilogue.cluster import launch
from trilogue.cluster.files import RayRun, RunFile, read_run_file, writable_user_run_file
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.data_tools.backups import copying, writing
from trilogue.data_tools.backups.copying import read_cut
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.writing import write_backup

trilogue, back_up = in_process.trilogue, in_process.back_up
MIB = 1 << 20


def now():
    return datetime.now(UTC).isoformat()


def holds(folder, text):
    return any(text in content for content in contents(folder).values())


def test_each_kept_state_is_restored_by_its_time_and_omitting_the_option_loses_none(trilogue, back_up, tmp_path):
    too_early = now()
    with started("data", partitions=2) as client:
        first = fill(client, "room", 300)
        size = back_up(keep_for="7d")["bytes"]
        times = [now()]
        second = first + fill(client, "room", 3)
        report = back_up()
        times.append(now())
        client.delete("room")
        assert len(back_up()["states"]) == 3
    assert (report["keep_s"], report["bytes"] < size / 20) == (7 * 86_400, True)
    assert [history_at(trilogue, "backup", time) for time in (*times, "0s")] == [first, second, []]
    assert report["states"][0] in trilogue("restore", "backup", "--data", "x", "--at", too_early, fails=True)
    assert [state["ok"] for state in trilogue("verify", "--backup", "backup")["states"]] == [True] * 3
    before = contents(tmp_path / "backup")
    with pytest.raises(DirectoryUnusable, match="is a backup"), started("backup"):
        pass
    assert contents(tmp_path / "backup") == before


def test_default_runs_keep_the_last_copy_of_a_deleted_session_for_good(trilogue, back_up, monkeypatch):
    """That also holds after a run with `none`, beyond the usual number of states, and years later."""
    monkeypatch.setattr(writing, "write_backup", partial(writing.write_backup, snapshots_max=3))
    with started("data") as client:
        back_up(keep_for="none")
        sent = fill(client, "room", 3)
        back_up()
        before = now()
        client.delete("room")
        monkeypatch.setattr(writing, "time", Mock(wraps=time, time=lambda: time.time() + 1e8))
        back_up()
        for _ in range(2):
            assert "give it a period with --keep-for" in back_up(fails=True)
    assert history_at(trilogue, "backup", before) == sent
    assert len(trilogue("verify", "--backup", "backup")["states"]) == 5


def test_a_state_that_may_be_inconsistent_fails_and_displaces_no_other(trilogue, back_up, monkeypatch):
    async def doubtful_cut(system):
        return (await read_cut(system))._replace(doubt="the partitions may be torn")

    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
        before = now()
        client.delete("room")
        with monkeypatch.context() as patch:
            for module in (writing, copying):
                patch.setattr(module, "read_cut", doubtful_cut)
            assert cli.run(["backup", "--data", "data", "--to", "backup", "--keep-for", "none"]) == 1
        assert "may be torn" in trilogue("verify", "--backup", "backup", fails=True)
        shutil.copytree("backup", "doubtful")
        assert len(back_up(keep_for="none")["states"]) == 1
    assert history_at(trilogue, "doubtful", before) == sent


@pytest.mark.parametrize("keep_for", ["1s", "none"])
def test_erased_text_leaves_with_the_last_state_that_has_it(trilogue, back_up, tmp_path, keep_for):
    with started("data") as client:
        client.send("room", b"secret")
        back_up(keep_for="7d")
        client.erase("room", 1)
        back_up()
        assert holds(tmp_path / "backup", b"secret")
        eventually(lambda: back_up(keep_for=keep_for) and not holds(tmp_path / "backup", b"secret"), 60, "the text leaves")
    assert trilogue("verify", "--backup", "backup")["ok"]


def test_the_command_says_what_the_place_keeps_and_refuses_unclear_times(back_up, capsys):
    with started("data"):
        for options, said in (
            ([], "keeps every snapshot"),
            (["--keep-for", "36h"], "each snapshot for 36h"),
            ([], "3 snapshots"),
        ):
            assert cli.run(["backup", "--data", "data", "--to", "backup", *options]) == 0
            assert said in capsys.readouterr().out
        for wrong in ("7", "0s", "always", "1 month"):
            assert "write how long" in back_up(keep_for=wrong, fails=True)


def test_damage_to_one_state_is_named_and_spares_the_others(trilogue, back_up, tmp_path):
    with started("data") as client:
        client.send("room", b"secret")
        back_up(keep_for="7d")
        time = now()
        client.erase("room", 1)
        back_up()
    piece = min(tmp_path.glob("backup/store-1/journal-*"))
    oldest, newest = sorted(tmp_path.glob("backup/store-1/manifest-*"))
    for path in (piece, oldest, newest):
        flip(path)
        assert path.name in trilogue("verify", "--backup", "backup", fails=True)
        if path == newest:
            assert "--at" in trilogue("restore", "backup", "--data", "x", fails=True)
            assert history_at(trilogue, "backup", time) == [b""]  # The data directory knows the erasure.
        else:
            assert path.name in trilogue("restore", "backup", "--data", "x", "--at", time, fails=True)
            assert restored(trilogue, "backup") == [b""]
        flip(path)
    oldest.unlink()
    assert oldest.name in trilogue("verify", "--backup", "backup", fails=True)


# ---------------------------------------------------------------------- little space


class Small(Directory):
    """A directory on a disk of `capacity` bytes."""

    capacity = 0

    def free_bytes(self):
        return self.capacity - sum(self.files().values())

    def write(self, path, content):
        assert len(content) <= self.free_bytes()
        super().write(path, content)

    def back_up(self, keep_s=None):
        return run(write_backup(locate(None, "data"), self, NO_BARS, keep_s))


def fill_interleaved(client):
    """Every piece gets messages of both sessions. Return those of "room"."""
    kept = []
    for _ in range(20):
        client.send("gone", b"deleted text")
        kept += fill(client, "room", 4, 100_000)
    return kept


def test_a_place_that_is_two_thirds_full_takes_a_run_that_changes_every_piece(trilogue, tmp_path):
    place = Small(tmp_path / "backup")
    place.capacity = 12 * MIB
    with started("data") as client:
        kept = fill_interleaved(client)
        place.back_up()
        client.delete("gone")
        kept += fill(client, "room", 5, 100_000)
        assert place.back_up(keep_s=0)["ok"]
    assert not holds(place.path, b"deleted text")
    assert trilogue("verify", "--backup", "backup")["ok"]
    assert restored(trilogue, "backup") == kept


def test_a_tight_place_with_kept_states_takes_new_messages_and_rewrites_the_rest_later(trilogue, tmp_path):
    place = Small(tmp_path / "backup")
    place.capacity = 12 * MIB
    with started("data") as client:
        kept = fill_interleaved(client)
        place.back_up(keep_s=3600)
        client.delete("gone")
        kept += fill(client, "room", 5, 100_000)
        [problem] = place.back_up()["problems"]
        assert "may hold erased" in problem
        assert (restored(trilogue, "backup"), restored(trilogue, "backup", "gone", after=20)) == (kept, [])
        assert place.back_up(keep_s=0)["ok"]
    assert not holds(place.path, b"deleted text")


@pytest.mark.usefixtures("trilogue")
def test_a_run_that_does_not_fit_says_how_much_is_missing_and_changes_nothing(tmp_path):
    place = Small(tmp_path / "backup")
    place.capacity = 4 * MIB
    with started("data") as client:
        fill(client, "room", 20, 100_000)
        place.back_up()
        before = contents(place.path)
        fill(client, "room", 60, 100_000)
        with pytest.raises(DirectoryUnusable, match="free another") as full:
            place.back_up()
        assert contents(place.path) == before
        missing = float(re.search(r"([\d.]+) MiB", str(full.value))[1])
        place.capacity += int((missing + 0.1) * MIB)
        place.back_up()
    assert place.free_bytes() < MIB / 2


# ---------------------------------------------------------------------- several copies of a system


def test_a_drill_never_replaces_the_backup_or_the_run_file_of_the_original(trilogue, back_up, tmp_path):
    with started("data") as client:
        fill(client, "room", 3)
        back_up()
        before = contents(tmp_path / "backup")
        default = RunFile(locate(None, "data").run.cluster, str(tmp_path / "data"), "", "up", RayRun(""), actors={"a": "b:1"})
        default.write(writable_user_run_file())
        trilogue("restore", "backup", "--data", "beside")
        with started("beside"):
            assert "still running" in back_up(data="beside", fails=True)
        assert read_run_file(writable_user_run_file()) == default
    trilogue("restore", "backup", "--data", "apart")
    (tmp_path / "apart" / "token").unlink()
    with started("apart"):
        trilogue("tokens", "rotate", "--data", "apart")
        assert "another token" in back_up(data="apart", fails=True)
    assert contents(tmp_path / "backup") == before


def test_a_copy_that_passes_for_the_successor_destroys_nothing_and_the_original_takes_the_place_back(trilogue, back_up):
    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
    time = now()
    trilogue("restore", "backup", "--data", "drill")
    with started("drill") as client:
        client.delete("room")
        assert "takes over" in back_up(data="drill")["warnings"][0]
        assert "stay until" in back_up(data="drill", keep_for="none")["warnings"][0]
    assert history_at(trilogue, "backup", time) == sent
    with started("data") as client:
        sent += fill(client, "room", 3)
        back_up()
    with started("drill"):
        assert "lacks" in back_up(data="drill", fails=True)
    assert trilogue("verify", "--backup", "backup")["ok"]
    assert restored(trilogue, "backup") == sent


def test_a_system_that_is_set_back_continues_its_place_which_keeps_the_later_states(trilogue, back_up):
    with started("data") as client:
        first = fill(client, "room", 3)
        back_up(keep_for="1d")
        before = now()
        undone = fill(client, "room", 3)
    with started("data"):
        back_up()
    after = now()
    shutil.rmtree("data")
    assert "future" in trilogue("restore", "backup", "--data", "data", "--at", "2999-01-01", fails=True)
    trilogue("restore", "backup", "--data", "data", "--at", before)
    with started("data") as client:
        assert bodies_of(client, "room") == first
        new = fill(client, "room", 1)
        assert len(back_up()["states"]) == 3
    assert (history_at(trilogue, "backup", after), restored(trilogue, "backup")) == (first + undone, first + new)


@pytest.mark.parametrize("survivor", ["later state", "data directory"])
def test_a_restore_does_not_revive_a_retired_token(trilogue, back_up, tmp_path, survivor):
    with started("data") as client:
        fill(client, "room", 1)
        back_up()
    before, retired = now(), (tmp_path / "data/token").read_text().strip()
    with started("data"):
        trilogue("tokens", "rotate", "--data", "data")
        trilogue("tokens", "retire", "--data", "data")
        if survivor == "later state":
            back_up()
    present = (tmp_path / "data/token").read_text().strip()
    if survivor == "later state":
        shutil.rmtree("data")
    for _ in range(2):  # A restore can be repeated.
        assert trilogue("restore", "backup", "--data", "restored", "--at", before)["token_from"]
    with launch(data="restored", in_process=True, allow_tmpfs=True) as system:
        with SyncClient(sender="ann", address=system.address, token=present) as client:
            assert len(bodies_of(client, "room")) == 1
        with pytest.raises(NotAuthorized), SyncClient(sender="eve", address=system.address, token=retired) as client:
            bodies_of(client, "room")
