"""The guide's SQLite index equals the log after random changes, kills of its program, a failover, growth and a restore."""

import contextlib
import os
import random
import signal
import sqlite3
import subprocess
import sys
from collections import defaultdict
from functools import partial
from types import SimpleNamespace

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from manual import block_with
from trilogue.cli import main as cli
from trilogue.client import SyncClient
from trilogue.cluster import launch
from trilogue.cluster.running.locate import locate

pytestmark = [pytest.mark.long, pytest.mark.guarantee("G17")]
ROOMS = [f"chat-{k}" for k in range(50)]


class Rooms:
    """Changes the rooms at random, and keeps the texts that each should have."""

    def __init__(self, client: SyncClient) -> None:
        self.client = client
        self.dice = random.Random(1)
        self.texts: dict[str, dict[int, str]] = defaultdict(dict)

    def change(self, count: int) -> None:
        client, dice = self.client, self.dice
        for _ in range(count):
            room, text = dice.choice(ROOMS), f"word{dice.getrandbits(40)}"
            texts = self.texts[room]
            seq = dice.choice([*texts] or [0])
            match dice.choices(["send", "replace", "erase", "trim", "delete"], [20, 6, 4, 1, 1])[0] if seq else "send":
                case "send":
                    texts[client.send(room, text.encode()).seq] = text
                case "replace":
                    client.replace(room, seq, text.encode())
                    texts[seq] = text
                case "erase":
                    client.erase(room, seq)
                    del texts[seq]
                case "trim":
                    client.trim(room, before=seq)
                    self.texts[room] = {other: kept for other, kept in texts.items() if other >= seq}
                case "delete":
                    client.delete(room)
                    texts.clear()

    def rows(self) -> set[tuple[str, int, str]]:
        return {(room, seq, text) for room, texts in self.texts.items() for seq, text in texts.items()}


def rows_of_index(system: LocalSystem) -> set[tuple[str, int, str]]:
    query = "SELECT session, seq, text FROM search LEFT JOIN messages ON id = search.rowid"
    with contextlib.closing(sqlite3.connect(system.root / "index.db")) as db, contextlib.suppress(sqlite3.OperationalError):
        return {*db.execute(query)}
    return set()


@contextlib.contextmanager
def indexing(system: LocalSystem):
    """Run the guide's program during the block, and then kill it."""
    with subprocess.Popen([sys.executable, "-c", block_with("fts5")], cwd=system.root, env=system.environment) as program:
        try:
            yield
            assert program.poll() is None
        finally:
            program.kill()


def test_the_index_equals_the_log() -> None:
    with LocalSystem(2) as system:
        client = SyncClient("ann", address=",".join(system.run_file()["addresses"]), token=system.token)
        rooms = Rooms(client)

        def until_equal() -> None:
            eventually(lambda: rows_of_index(system) == rooms.rows(), COMMAND_TIMEOUT_S, "the index equals the log")

        def differs_from(rows: set[tuple[str, int, str]]) -> bool:
            return rows_of_index(system) not in (rows, set())

        with client:
            for _ in range(3):
                rooms.change(100)
                before = rows_of_index(system)
                with indexing(system):
                    eventually(partial(differs_from, before), COMMAND_TIMEOUT_S, "the index has changed")
                    rooms.change(10)
            with indexing(system):
                until_equal()
                with system.steady_owner(0) as owner:
                    system.signal(owner["pid"], signal.SIGKILL)
                rooms.change(100)
            rooms.change(100)
            with indexing(system):
                system.up("--partitions", "4")
                rooms.change(100)
                until_equal()
            stored = [message for room in ROOMS for message in client.history(room, last=1000) if message.edit != "erased"]
        assert len(stored) > 100
        assert rows_of_index(system) == {(message.session, message.seq, message.body.decode()) for message in stored}


def test_the_index_is_built_again_after_a_move_and_after_a_restore(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def index(data: str, sent: list[str], expected: list[str], backs_up: bool = False) -> None:
        with launch(in_process=True, data=tmp_path / data, listen="127.0.0.1:0"), SyncClient("ann") as client:
            found = {"TRILOGUE_ADDRESS": locate(None, tmp_path / data).addresses[0], "TRILOGUE_TOKEN_FILE": f"{data}/token"}
            place = SimpleNamespace(root=tmp_path, environment=os.environ | found)
            for text in sent:
                client.send("chat-1", text.encode())
                if backs_up and text == sent[0]:
                    assert cli.run(["backup", "--to", str(tmp_path / "backup"), "--data", str(tmp_path / data)]) == 0
            rows = {("chat-1", seq, text) for seq, text in enumerate(expected, 1)}
            with indexing(place):
                eventually(lambda: rows_of_index(place) == rows, 60, "the index equals the log")

    index("old", ["a", "b", "c"], ["a", "b", "c"])
    index("new", ["d", "e"], ["d", "e"], backs_up=True)
    assert cli.run(["restore", str(tmp_path / "backup"), "--data", str(tmp_path / "restored")]) == 0
    index("restored", [], ["d"])
