"""Golden files of unfinished work: the store of a system on which a release's workers have stopped in mid-call.

A test passes the function that leaves the work. It runs only if the archive is missing and `WRITE_GOLDEN=1` is set.
"""

import contextlib
import io
import json
import os
import tarfile
from functools import partial
from pathlib import Path

import pytest

import golden
import releases
from local_system.bare import NEW, TOKEN, BareSystem
from trilogue.actors.net import connection

ACCEPTING = """
def result_of(handle):
    while True:
        try:
            return handle.result(300)
        except Exception as error:
            if type(error).__name__ != "CallStalled":
                raise
            app.resume(client, app.calls(client, status="parked"), anyway=True)
"""
"""Source for a program that runs on several releases: it waits for a call, and lets it continue whenever it is parked."""

FOLDER = golden.FOLDER.with_name("left_data")
STORE, FACTS = "store-1", "facts.json"


@contextlib.contextmanager
def one_store(folder, code=None):
    """Run the smallest system, with this code or that of a release. Programs that start meanwhile connect to it."""
    record = NEW._replace(copies=1, min_copies=1)
    with BareSystem(folder, stores=1, sessions=1, record=record) as system, pytest.MonkeyPatch.context() as patch:
        system.start(STORE, "session-0", code=code)
        system.take("session-0")
        system.until("session-0", state="open")
        patch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        patch.setenv("TRILOGUE_TOKEN_FILE", str(folder / "token"))
        (folder / "token").write_text(TOKEN)
        yield system


@contextlib.contextmanager
def left_by(release, name, leave, folder):
    """Run this code's system on what `leave` has left on a system of `release`, and yield what `leave` has returned.

    `leave` gets a function that returns the code of a release.
    """
    archive = FOLDER / f"{name}-{release}.tar.xz"
    if not archive.exists() and os.environ.get("WRITE_GOLDEN"):
        _write(archive, release, leave, folder / "writing")
    golden.extract(archive, folder)
    with _clock_at(golden.WRITTEN_AT_S + 600, folder), one_store(folder):
        yield json.loads((folder / FACTS).read_text())


@contextlib.contextmanager
def _clock_at(now_s, folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(golden.clock(folder / "wall-clock", now_s)), prepend=os.pathsep)
        yield


def _write(archive, release, leave, folder):
    def code_of(commit):
        if not (folder / commit).exists():
            releases.install(commit, folder / commit)
        return Path("/proc/self/cwd", commit)  # Stored tracebacks must not name this machine's directories.

    folder.mkdir()
    with contextlib.chdir(folder), _clock_at(golden.WRITTEN_AT_S, folder), pytest.MonkeyPatch.context() as patch:
        patch.setattr(connection, "Handshake", partial(connection.Handshake, oldest=0))  # This process orders the takeover.
        with one_store(folder, code_of(release)):
            (folder / FACTS).write_text(json.dumps(leave(code_of)))
    FOLDER.mkdir(exist_ok=True)
    with tarfile.open(archive, "w:xz") as packed:
        for path in filter(Path.is_file, [folder / FACTS, *sorted((folder / STORE).rglob("*"))]):
            member = tarfile.TarInfo(str(path.relative_to(folder)))
            member.size, member.mode = path.stat().st_size, 0o600
            packed.addfile(member, io.BytesIO(path.read_bytes()))
