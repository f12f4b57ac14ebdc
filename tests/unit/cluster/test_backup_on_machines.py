"""A start on several machines, one of which has a backup. Each machine's disk is a folder here."""

import contextlib
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from trilogue.client import SettingsDiffer
from trilogue.cluster import machines
from trilogue.cluster.files import ClusterRecord, Places, read_record, write_record

BACKUP = ClusterRecord("c", 1, 1, 3, 3, "", 3, 3, 0, changes=5)
ORIGINAL = BACKUP._replace(changes=9, places=Places({"store-1": "one", "store-2": "two"}, {}))
RESTORED = BACKUP._replace(changes=6, restore_id="new", places=Places({"store-1": "one", "store-2": "three"}, {}))


@pytest.mark.parametrize("restored", [BACKUP, RESTORED], ids=["before its first start", "when a machine returns"])
def test_a_restored_system_takes_neither_its_former_stores_nor_their_record(tmp_path, monkeypatch, restored):
    def on_all(nodes, task, *arguments, needed):
        results = {}
        for node in nodes:
            with contextlib.chdir(tmp_path / node.host):
                results[node.host] = task(*arguments)
        return results

    for host, record, store in (("one", restored, "store-1"), ("two", ORIGINAL, "store-2")):
        data = tmp_path / host / "data"
        (data / store).mkdir(parents=True)
        (data / store / "register.db").touch()
        (data / "token").write_text("token")
        write_record(data, record)
    monkeypatch.setattr(machines, "on_all", on_all)
    monkeypatch.chdir(tmp_path / "two")
    nodes = [SimpleNamespace(host="one"), SimpleNamespace(host="two")]
    with pytest.raises(SettingsDiffer, match="on two still has the system's former stores"):
        machines.adopt(Path("data"), nodes)
    shutil.rmtree(tmp_path / "two" / "data" / "store-2")
    machines.adopt(Path("data"), nodes)
    assert read_record(tmp_path / "two" / "data") == restored
