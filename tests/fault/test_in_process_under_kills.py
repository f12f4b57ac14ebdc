"""A program with its system in one process is killed under load. Its directory then grows to three copies on Ray."""

import json
import random
import re
import shutil
from contextlib import closing

import pytest

from local_system.scripts import DEADLINE_S, Scripts
from local_system.system import directory_on_disk
from seeds import seed

pytestmark = pytest.mark.part("programs")

APP = """
    import asyncio, itertools, json, os, sys
    from dataclasses import dataclass, field
    from trilogue.client import Client, DurableList
    from trilogue.cluster import App, launch

    app = App("ledgers")
    LANES = range(4)

    @app.actor
    @dataclass
    class Ledger:
        entries: DurableList[str] = field(default_factory=DurableList)

        def add(self, entry: str) -> int:
            self.entries.append(entry)
            return len(self.entries)
"""
LOAD = """
    async def work(client, kind, lane):
        for k in itertools.count():
            text = f"{os.environ['LIFE']}.{k}"
            if kind == "room":
                position = (await client.send(f"room-{lane}", text.encode())).seq
            else:
                position = await client.actor(Ledger, str(lane)).add(text)
            os.write(1, f"acked {kind}-{lane} {position} {text};\\n".encode())

    async def main():
        async with Client("ann") as client:
            await asyncio.gather(*(work(client, kind, lane) for kind in ("room", "ledger") for lane in LANES))

    with launch(data="data", in_process=True), app.start():
        asyncio.run(main())
"""
READ = """
    async def main():
        found = {}
        async with Client("bob") as client:
            for lane in LANES:
                found[f"room-{lane}"] = [one.body.decode() for one in await client.history(f"room-{lane}", limit=10**6)]
                found[f"ledger-{lane}"] = [*(await app.state(client, f"Ledger/{lane}")).entries]
            found["copies"] = (await client.send("other", b"")).copies
        print(json.dumps(found))

    asyncio.run(main())
"""


@pytest.fixture
def scripts():
    folder = directory_on_disk("trilogue-in-process-")
    with closing(Scripts(folder)) as scripts:
        yield scripts
        scripts.command("down", "--data", "data").finish()
    shutil.rmtree(folder)


@pytest.mark.guarantee("G2", "G3", "G4", "G5")
@pytest.mark.parametrize("kills", [4])
def test_kills_lose_no_acked_message_or_call_and_the_data_gets_three_copies_on_ray(scripts, kills):
    rng, acked = random.Random(seed()), []
    for life in range(kills):
        program = scripts.start(APP, LOAD, LIFE=str(life)).until("acked ledger", rng.randrange(1, 400))
        program.kill()
        acked += re.findall(r"acked (\S+) (\d+) (\S+);", program.output)
    scripts.command("up", "--data", "data", "--copies", 3, "--timeout", DEADLINE_S).finish()
    found = json.loads(scripts.start(APP, READ).finish())
    assert found.pop("copies") == 3
    assert [one for one in acked if found[one[0]][int(one[1]) - 1 : int(one[1])] != [one[2]]] == []
    for entries in found.values():
        numbers = [tuple(map(int, entry.split("."))) for entry in entries]
        assert numbers == sorted(set(numbers)), "an entry is repeated or out of order"
    report = json.loads(scripts.command("verify", "--data", "data", "--json").finish())
    actors = json.loads(scripts.command("status", "--data", "data", "--json").finish())["actors"].values()
    assert (report["ok"], [one["whole_copies"] for one in actors if one.get("partition") is not None]) == (True, [3])
    print(f"{len(acked):,} acks in {kills} lives")
