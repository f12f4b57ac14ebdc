"""On a restored system, a call keeps the key with which a worker of an earlier release has begun it."""

import shutil

import releases
from evaluating import EVALUATE_LINES, program, until
from trilogue import launch

PROGRAM = f"""
import json, sys
from dataclasses import dataclass
from trilogue import App, Context, SyncClient
app, keys = App("shop"), []

@app.actor
@dataclass
class Order:
    async def pay(self, ctx: Context) -> str:
        await ctx.once("reserve", keys.append, ctx.key)
        await ctx.receive("go")
        return ctx.key

with SyncClient(connect_timeout_s=300) as client:
    call = lambda id: client.actor(Order, id).pay.handle(1)
{EVALUATE_LINES}
"""


def test_an_upgrade_of_the_workers_changes_no_key_of_a_call_that_has_begun(tmp_path, monkeypatch):
    released = releases.install(releases.V0_7, tmp_path / "code")
    launch(data=tmp_path / "original", in_process=True, allow_tmpfs=True).shutdown()
    data = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    with launch(data=data, in_process=True, allow_tmpfs=True) as system:
        monkeypatch.setenv("TRILOGUE_ADDRESS", system.address)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(data / "token"))
        with program(PROGRAM, None) as new, program(PROGRAM, released) as old:
            for side, name in ((old, "a"), (new, "b")):
                side("(workers := app.start()) and None")
                side(f"client.actor(Order, {name!r}).pay.start().seq")
                until(side, "len(keys) > 0")
                side("workers.stop()")
            new("(workers := app.start()) and None")
            assert new("call('a').signal('go'), call('a').result()") == [True, "shop/Order/a/1"]
            _, key = new("call('b').signal('go'), call('b').result()")
            assert key.startswith("shop/Order/b/1.")
            assert key in new("keys")
        assert "upgrade the workers" in (data / "logs" / "in-process.jsonl").read_text()
