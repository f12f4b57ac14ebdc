"""Restricted callers of durable actors, while a system is upgraded from release 0.2.0."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from trilogue.client import CallFailed, Rights, SyncClient, VersionMismatch, new_token
from trilogue.cluster import App, Context, internal, read_only

ANN = new_token(TOKEN, Rights("ann", read=["*"], write=["*"]))
OLD_PROGRAM = """
import contextlib, json, sys
from dataclasses import dataclass
from trilogue.client import SyncClient, TrilogueError
from trilogue.cluster import App, read_only
app = App("till")

@app.actor
@dataclass
class Till:
    count: int = 0
    def add(self) -> int:
        self.count += 1
        return self.count
    def empty(self) -> None: ...
    def fail(self) -> None: ...
    @read_only
    def who(self) -> str:
        return "old"

has_worker, ann, *expressions = sys.argv[1:]
with contextlib.ExitStack() as stack:
    if has_worker:
        stack.enter_context(app.start())
    client = stack.enter_context(SyncClient("ann", token=ann, connect_timeout_s=300))
    till, results = client.actor(Till, "a"), []
    for expression in expressions:
        try:
            results.append(eval(expression))
        except TrilogueError as error:
            results.append(str(error))
print(json.dumps(results))
"""


def till_of(app: App, *, has_internal: bool) -> Any:
    @dataclass
    class Till:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

        def empty(self) -> None:
            self.count = 0

        def fail(self) -> None:
            raise ValueError

        @read_only
        def who(self, ctx: Context) -> str:
            return ctx.sender

    if has_internal:
        internal(Till.empty)
    return app.actor(Till)


@pytest.mark.long
@pytest.mark.guarantee("G20")
def test_calls_count_once_across_an_upgrade_and_an_old_client_is_then_restricted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def old(*expressions: str, has_worker: bool = False) -> list[Any]:
        command = [sys.executable, "-c", OLD_PROGRAM, "yes" * has_worker, ANN, *expressions]
        environment = next_version.environment(released)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    released = releases.install(releases.V0_2, tmp_path / "released")
    plain, guarded = App("till"), App("till")
    plain_till, _ = till_of(plain, has_internal=False), till_of(guarded, has_internal=True)
    keyed, schedule = "till.add.options(key='k')()", "till.add.schedule(every=9000)().seq > 0"
    with BareSystem(tmp_path, stores=1, sessions=2, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0", code=released)
        system.start("session-1")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        assert old(schedule, keyed, has_worker=True) == [True, 1]
        with pytest.raises(VersionMismatch, match=r"Till\.empty is internal"), guarded.start():
            pass
        with plain.start(), SyncClient(token=ANN) as ann, pytest.raises(CallFailed, match=r"ctx\.sender is unknown"):
            ann.actor(plain_till, "a").who()

        system.kill("session-0")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open")
        assert old(keyed, "till.who()", has_worker=True) == [1, "old"]

        system.restart("store-1")
        with guarded.start():
            attempts = "client.send('Till/a', b'raw')", "till.empty()", "till.fail.send().seq > 0", schedule, keyed
            raw, emptied, *others = old(*attempts, "till.add()", "till.who()")
            assert "needs the right to trim" in raw
            assert "is internal" in emptied
            assert others == [True, True, 1, 2, "ann"]
        with SyncClient() as owner:
            [commit] = owner.history("$trilogue/commits/till/Till/a~0", last=1)
            assert commit.body.count(b"add:") == 1  # The schedule exists once.
    assert system.parse_errors() == []
