"""Helpers and fixtures for tests of backups, against a system in this process."""

import json
import random
import shutil
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from trilogue.cli import main as cli
from trilogue.client import SyncClient
from trilogue.cluster import launch

NO_BARS = SimpleNamespace(advance=lambda *_: None)
FILLER = random.Random(1)


@contextmanager
def started(data, **settings):
    with (
        launch(data=data, in_process=True, allow_tmpfs=True, **settings) as system,
        SyncClient(sender="ann", address=system.address, token=system.token) as client,
    ):
        yield client


@pytest.fixture
def trilogue(capsys, monkeypatch, tmp_path):
    """Run a command. Return its JSON report, or its whole output if it is expected to fail."""
    monkeypatch.chdir(tmp_path)

    def command(*words, fails=False):
        capsys.readouterr()
        code = cli.run([*map(str, words), *([] if fails else ["--json"])])
        out, err = capsys.readouterr()
        assert bool(code) == fails, out + err
        return out + err if fails else json.loads(out)

    return command


@pytest.fixture
def back_up(trilogue):
    def back_up(to="backup", data="data", *, keep_for=None, **more):
        return trilogue("backup", "--data", data, "--to", to, *(["--keep-for", keep_for] if keep_for else []), **more)

    return back_up


def fill(client, session, count, size=10_000):
    bodies = [FILLER.randbytes(size) for _ in range(count)]
    for body in bodies:
        client.drain()
        client.post(session, body)
    client.flush()
    return bodies


def bodies_of(client, session, after=0):
    found = []
    while page := client.history(session, after=after + len(found), limit=1000):
        found += [message.body for message in page]
    return found


def restored(trilogue, source, session="room", after=0):
    shutil.rmtree("restored", ignore_errors=True)
    trilogue("restore", source, "--data", "restored")
    with started("restored") as client:
        return bodies_of(client, session, after)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def flip(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def history_at(trilogue, source, time, session="room"):
    shutil.rmtree("restored", ignore_errors=True)
    trilogue("restore", source, "--data", "restored", "--at", time)
    with started("restored") as client:
        return [message.body for message in client.history(session, last=1000)]
