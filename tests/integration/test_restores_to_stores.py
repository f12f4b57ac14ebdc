"""A restored system whose stores are on other disks or on Redis has the backup's data, or does not start."""

import shutil

import pytest

from backed_up import in_process
from backed_up.in_process import bodies_of, fill, started
from local_system.ports import unused_port
from trilogue.client import DirectoryInUse, TrilogueError
from trilogue.cluster import starting

trilogue, back_up = in_process.trilogue, in_process.back_up


@pytest.fixture(params=["files", "redis"])
def new_stores(request, tmp_path, new_server):
    """Return a function that gives the URLs of three empty stores."""

    def urls(name):
        if request.param == "files":
            return [f"file://{tmp_path}/{name}-{number}/store" for number in range(3)]
        durable = {"appendonly": "yes", "appendfsync": "always", "maxmemory_policy": "noeviction"}
        return [new_server(**durable).url for _ in range(3)]

    return urls


def test_a_restore_gets_new_stores_and_refuses_the_former_ones(trilogue, back_up, new_stores, tmp_path, monkeypatch):
    former, new = new_stores("former"), new_stores("new")
    with started("data", stores=former, partitions=2) as client:
        client.erase("erased", client.send("erased", b"text").seq)
        sent = fill(client, "room", 30, 100_000)
        back_up()
        client.delete("room")
    shutil.rmtree("data")
    assert former[0] in trilogue("restore", "backup", "--data", "data")["warnings"][0]
    for stores in (former, [*new[:2], former[2]]):
        with pytest.raises(DirectoryInUse, match="former stores"), started("data", stores=stores):
            pass
    with monkeypatch.context() as patch:  # This start fails after it has copied the store.
        patch.setattr(starting, "choose_ports", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError), started("data", stores=new):
            pass
    with started("data", stores=new) as client:
        assert bodies_of(client, "room") == sent
        assert client.send("room", b"next").seq == len(sent) + 1
    assert [*tmp_path.glob("data/store-1/journal-*")] == []
    with started("data") as client:
        assert bodies_of(client, "room") == [*sent, b"next"]
        assert trilogue("verify", "--data", "data")["ok"]


def test_a_start_that_fails_does_not_use_up_a_restored_directory(trilogue, back_up, tmp_path):
    with started("data") as client:
        sent = fill(client, "room", 3)
        back_up()
    trilogue("restore", "backup", "--data", "new")
    (tmp_path / "file").touch()
    for wrong in (
        {"stores": [f"redis://127.0.0.1:{unused_port()}/0"]},
        {"stores": [f"file://{tmp_path}/file/store"]},
        {"tls": tmp_path / "missing"},
    ):
        with pytest.raises(TrilogueError), started("new", **wrong):
            pass
    with started("new", stores=[f"file://{tmp_path}/disk"]) as client:
        assert bodies_of(client, "room") == sent
