"""Large values in backups, exports and imports."""

import random
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet as pq

from backed_up import in_process
from trilogue.client import SyncClient
from trilogue.cluster import App, launch

trilogue = in_process.trilogue
app = App("shelves")
DATA = random.Random(1).randbytes(3_000_000)


@app.actor
@dataclass
class Shelf:
    data: bytes = b""

    def swap(self, data: bytes) -> bytes:
        self.data, data = data, self.data
        return data

    def weigh(self, data: bytes) -> int:
        return len(data)


@contextmanager
def serving(data, **settings):
    with (
        launch(data=data, in_process=True, allow_tmpfs=True, **settings) as system,
        SyncClient(sender="ann", address=system.address, token=system.token) as client,
        app.start(),
    ):
        yield client


def test_a_restored_backup_has_the_results_and_the_arguments_of_waiting_calls(trilogue):
    with serving("data") as client:
        shelf = client.actor(Shelf, "s")
        shelf.swap(DATA)
        shelf.swap.options(key="k")(b"")
        trilogue("handlers", "pause", "shelves", "Shelf/s", "--data", "data")
        shelf.swap.send(DATA + b"2")
        trilogue("backup", "--data", "data", "--to", "backup")
    trilogue("restore", "backup", "--data", "restored")
    with serving("restored") as client:
        trilogue("handlers", "unpause", "shelves", "--all", "--data", "restored")
        shelf = client.actor(Shelf, "s")
        assert shelf.swap.options(key="k")(b"") == DATA
        assert shelf.swap(b"") == DATA + b"2"


def test_an_export_has_large_arguments_until_they_are_erased_and_an_import_runs_them(trilogue):
    with serving("data") as client:
        client.actor(Shelf, "s").swap(DATA)
        client.actor(Shelf, "erased").swap(DATA + b"2")
        trilogue("export", "--data", "data", "--to", "export")
        assert trilogue("verify", "--data", "data", "--export", "export")["problems"] == []
        client.erase("Shelf/erased", 1)
        trilogue("export", "--data", "data", "--to", "export")
    bodies = [
        body for path in Path("export").rglob("part-*.parquet") for body in pq.ParquetFile(path).read()["body"].to_pylist()
    ]
    assert [DATA in body for body in bodies if body] == [True]
    with serving("other") as client:
        assert [trilogue("import", "export", "--messages-only", "--data", "other")["stored"] for _ in range(2)] == [2, 0]
        handle = client.actor(Shelf, "s").swap.start(b"")
        while not handle.done():
            trilogue("handlers", "unpause", "shelves", "--all", "--data", "other")
        assert handle.result() == DATA
