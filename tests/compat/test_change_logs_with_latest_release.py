"""States that outgrow their commits, while a system is upgraded from release 0.2.0."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from dataclasses import dataclass, field

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from trilogue.client import CallFailed, DurableList, SyncClient, VersionMismatch
from trilogue.cluster import App

OLD_PROGRAM = """
import asyncio, json, sys
from dataclasses import dataclass, field
from trilogue.client import Client, SyncClient, TrilogueError
from trilogue.client.handlers import operating
from trilogue.cluster import App
app = App("chats")

@app.actor
@dataclass
class Chat:
    turns: list[str] = field(default_factory=list)
    def say(self, text: str, count: int = 1) -> int:
        self.turns += [text] * count
        return len(self.turns)

async def order(what):
    async with Client() as client:
        return await operating.order(client, "chats", "Chat/a", what)

with SyncClient(connect_timeout_s=300) as client:
    names = dict(app=app, client=client, asyncio=asyncio, order=order, chat=client.actor(Chat, "a"))
    for line in sys.stdin:
        try:
            result = eval(line, names)
        except TrilogueError as error:
            result = str(error)
        print(json.dumps(result), flush=True)
"""
TEXT = "x" * 1000
app = App("chats")


@app.actor
@dataclass
class Chat:
    turns: DurableList[str] = field(default_factory=DurableList)

    def say(self, text: str, count: int = 1) -> int:
        self.turns += [text] * count
        return len(self.turns)


@contextlib.contextmanager
def old_program(released):
    """Yield a function that evaluates an expression in a program of the released code."""
    command, environment = [sys.executable, "-c", OLD_PROGRAM], next_version.environment(released)
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:

        def evaluate(expression):
            print(expression, file=program.stdin, flush=True)
            return json.loads(program.stdout.readline())

        try:
            yield evaluate
        finally:
            program.kill()


def grow_once_it_is_allowed(chat):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return chat.say(TEXT, 2000)
        except CallFailed as error:
            if "upgrade all workers" not in str(error) or time.monotonic() > deadline:
                raise


@pytest.mark.long
@pytest.mark.guarantee("G20")
def test_states_keep_their_old_form_until_all_is_upgraded_and_are_then_never_misread(tmp_path, monkeypatch):
    released = releases.install(releases.V0_2, tmp_path / "released")
    length = "len(app.state(client, 'Chat/a').turns)"
    with BareSystem(tmp_path, stores=1, sessions=2, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0", code=released)
        system.start("session-1")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        with old_program(released) as old, SyncClient() as client:
            chat = client.actor(Chat, "a")
            with app.start():  # Only the SessionActor is old.
                assert [chat.say(TEXT, 100), chat.say(TEXT), old(length)] == [100, 101, 101]
                with pytest.raises(CallFailed, match="upgrade all workers and machines"):
                    chat.say(TEXT, 2000)
                with pytest.raises(VersionMismatch, match="would still run the call"):
                    chat.say.handle(1).cancel()

            system.kill("session-0")
            system.take("session-1", epoch=1)
            system.until("session-1", state="open")
            old("(workers := app.start()) and None")
            assert chat.say(TEXT) == 102
            with pytest.raises(VersionMismatch, match="would still run the call"):
                chat.say.handle(1).cancel()
            with app.start():  # Only one worker is old.
                assert [chat.say(TEXT), chat.say(TEXT), old(length)] == [103, 104, 104]
                old("workers.stop()")
                assert grow_once_it_is_allowed(chat) == 2104
                assert "the state cannot be loaded" in old(length)
                assert [old(f"asyncio.run(order({what!r}))") for what in ("pause", "resume")] == [True, True]
                old("(workers := app.start()) and None")  # An old worker that returns gets no work.
                assert [old("chat.say('a')") for _ in range(20)] == [*range(2105, 2125)]
                assert app.state(client, "Chat/a").turns == [TEXT] * 2104 + ["a"] * 20
