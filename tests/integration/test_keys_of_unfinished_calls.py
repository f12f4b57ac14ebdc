"""The key of an unfinished call outlasts its lifetime, its message and the processes that knew it."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from local_system.bare import PATIENCE_S
from local_system.folding import FoldingSystem
from local_system.waiting import eventually
from local_system.working import working
from trilogue.cluster import App, Context

app = App("kilns")


@app.actor
@dataclass
class Kiln:
    def light(self) -> None: ...

    async def fire(self, ctx: Context) -> None:
        await ctx.sleep("cool", 86_400)


def test_a_key_survives_compaction_a_takeover_and_a_restart(tmp_path: Path) -> None:
    async def deploy() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client, working(system, app):
            await client.actor(Kiln, "a").light()

    def start() -> int:
        with system.sync_client() as client:
            return int(client.actor(Kiln, "a").fire.options(key="x").start().seq)

    with FoldingSystem(tmp_path) as system:
        asyncio.run(deploy())
        assert start() == 2
        with system.sync_client() as client:
            eventually(lambda: client.send("room/a", b"", key="x").seq > 1, PATIENCE_S, "a message's key has expired")
            client.trim("Kiln/a", before=3)
        system.ledger.write(20)
        system.fold()
        assert start() == 2
        system.replace_writer()
        assert start() == 2
        with system.stopped():
            pass
        assert start() == 2
