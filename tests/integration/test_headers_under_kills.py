"""Headers with real processes: across kills of the writer and a store, and from the command line."""

import asyncio
import json

import pytest

from local_system.bare import TOKEN, serving
from trilogue.cli import main as cli

pytestmark = pytest.mark.part("gate")

PATIENCE_S = 600


@pytest.mark.guarantee("G20")
def test_headers_survive_kills_of_the_writer_and_a_store(tmp_path, monkeypatch, capsys) -> None:
    sent = [{"number": str(k)} if k % 3 else {} for k in range(206)]

    def kill() -> None:
        system.kill("session-0")
        system.restart("store-1")
        system.take("session-1", epoch=1)

    async def work() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("alice", tmp_path / "outbox.db") as client:
            await asyncio.gather(*(client.post("s", b"x", headers=one) for one in sent[:100]))
            pending = [client.post("s", b"x", headers=one) for one in sent[100:200]]
            killing = asyncio.create_task(asyncio.to_thread(kill))
            for one in sent[200:]:
                await client.send("s", b"x", headers=one)
            await asyncio.gather(killing, *pending)
            assert [message.headers for message in await client.history("s", limit=1000)] == sent

    with serving(tmp_path) as system:
        asyncio.run(work())
        (token := tmp_path / "client-token").write_text(TOKEN)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(token))
        for arguments in (["send", "cli", "hi", "--header", "a=b=c", "--header", "é="], ["tail", "cli", "--json"]):
            assert cli.run([*arguments, "--address", ",".join(system.addresses)]) == 0
        assert json.loads(capsys.readouterr().out.splitlines()[-1])["headers"] == {"a": "b=c", "é": ""}
        assert system.parse_errors() == []
