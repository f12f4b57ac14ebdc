"""A copy of a data directory never uses its original's stores outside that directory, unless it replaces the original."""

import contextlib
import shutil
import subprocess
import sys

import pytest

from trilogue.client import DirectoryInUse, SyncClient
from trilogue.cluster import launch

pytestmark = pytest.mark.part("programs")


@contextlib.contextmanager
def started(data, **options):
    with (
        launch(data=data, in_process=True, allow_tmpfs=True, **options) as system,
        SyncClient("shop", address=system.address, token=system.token) as client,
    ):
        yield client


def add(data, body, **options):
    """Start the system, send one message, and return all bodies."""
    with started(data, **options) as client:
        client.send("orders", body)
        return [message.body for message in client.history("orders", last=9)]


@pytest.fixture
def original(tmp_path):
    add(tmp_path / "original", b"1", stores=[f"file://{tmp_path}/disk"], copies=1)
    return tmp_path / "original"


@pytest.mark.parametrize("command", ["cp -a original copy", "mkdir copy && cp -r original/* copy", "cp -al original copy"])
def test_a_copy_is_refused_and_the_original_goes_on(original, tmp_path, command):
    subprocess.run(command, shell=True, cwd=tmp_path, check=True)
    for _ in range(2):
        with pytest.raises(DirectoryInUse, match=f"copy of {original}.*{tmp_path}/disk.*--data-moved"):
            add(tmp_path / "copy", b"test")
    verify = [sys.executable, "-m", "trilogue.cluster", "verify", "--data", tmp_path / "copy"]
    assert "is a copy" in subprocess.run(verify, capture_output=True, text=True).stderr
    assert add(original, b"2") == [b"1", b"2"]


def test_a_copy_does_not_take_a_redis_store_from_its_running_original(new_server, tmp_path):
    server = new_server(appendonly="yes", appendfsync="always", maxmemory_policy="noeviction")
    add(tmp_path / "original", b"1", stores=[f"redis://127.0.0.1:{server.port}/0"], copies=1)
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    with started(tmp_path / "original") as client:
        with pytest.raises(DirectoryInUse, match="redis://"):
            add(copy, b"test")
        with pytest.raises(DirectoryInUse, match="has not moved"):
            add(copy, b"test", data_moved=True)
        assert client.send("orders", b"2").seq == 2


def test_a_copy_of_a_running_system_does_not_lead_commands_to_it(tmp_path):
    with started(tmp_path / "original") as client:
        copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
        send = [sys.executable, "-m", "trilogue.cluster", "send", "orders", "test", "--data", copy]
        assert "nothing is running" in subprocess.run(send, capture_output=True, text=True).stderr
        assert client.send("orders", b"1").seq == 1


def test_a_store_behind_a_link_is_outside_too(tmp_path):
    add(data := tmp_path / "original", b"1")
    (data / "store-1").symlink_to((data / "store-1").rename(tmp_path / "disk"))
    with pytest.raises(DirectoryInUse, match="is a copy"):
        add(shutil.copytree(data, tmp_path / "copy", symlinks=True), b"test")


def test_a_moved_directory_says_so_once_and_the_former_one_becomes_the_copy(original, tmp_path):
    moved = shutil.copytree(original, tmp_path / "moved")
    add(moved, b"2", data_moved=True)
    with pytest.raises(DirectoryInUse, match=f"copy of {moved}"):
        add(original, b"lost")
    assert add(moved, b"3") == [b"1", b"2", b"3"]


def test_a_copy_is_refused_without_its_original_and_without_the_note_of_its_home(original, tmp_path):
    """So it is on another machine, and with data of release 0.8.0."""
    copy = shutil.copytree(original, tmp_path / "copy")
    shutil.rmtree(original)
    (shutil.copytree(copy, tmp_path / "earlier") / "data-home.json").unlink()
    for data in (copy, tmp_path / "earlier"):
        with pytest.raises(DirectoryInUse, match="is a copy"):
            add(data, b"test")


def test_a_new_mode_or_name_makes_no_copy(original, tmp_path):
    subprocess.run(["chmod", "-R", "g+r", original], check=True)
    assert add(original.rename(tmp_path / "renamed"), b"2") == [b"1", b"2"]


def test_a_copy_with_all_its_stores_runs_apart(tmp_path):
    add(data := tmp_path / "original", b"1")
    assert add(shutil.copytree(data, tmp_path / "copy"), b"test") == [b"1", b"test"]
    assert add(data, b"2") == [b"1", b"2"]
