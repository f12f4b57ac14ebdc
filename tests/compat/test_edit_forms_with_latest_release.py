"""The latest release reads edits that have a form, and imported writes. Both outlast a rollback to it."""

import asyncio
import json
import subprocess
import sys
import time

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.ids import producer_id_of
from trilogue.actors.protocol.provenance import form_of_message, shown_time_us
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement
from trilogue.data_tools.importing.requests import Requests

OLD_READER = """
import json, sys
from trilogue.client import SyncClient
with SyncClient("carol", address=sys.argv[1], token=sys.argv[2], connect_timeout_s=300) as client:
    with client.subscribe("room", after=0) as live, client.follow("room", live=False) as followed:
        ways = [client.history("room"), client.history("room"), [next(live) for _ in range(3)], [*followed]]
    assert ways.count(ways[0]) == 4
    assert client.table("room")["body"].to_pylist() == [one.body for one in ways[0]]
    assert [one.body for one in client.edits("room")] == [one.body for one in ways[0] if one.edit]
    print(json.dumps([[one.body.decode(), one.headers] for one in ways[0]]))
"""


def test_forms_and_times_outlast_a_rollback(tmp_path) -> None:
    released = releases.install(releases.V0_8, tmp_path / "released")
    sent_at_us = time.time_ns() // 1000 - 60_000_000
    placed = [PlacedMessage("ann/" + "0" * 32, sent_at_us, b"draft", pack_headers(one)) for one in ({"a": "b"}, None, None)]

    async def change(seq: int) -> list[tuple[BodyForm, int]]:
        async with system.client("ann") as client:
            await Requests(client).place(Placement("room", producer_id_of("import", "a", 0), 0, 1, placed))
            await client.replace("room", seq, b"3.10")
            return [(form_of_message(one), shown_time_us(one)) for one in await client.history("room")]

    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        for seq, code in enumerate((None, released, None), 1):
            if seq > 1:
                system.kill("store-1", "session-0")
            system.start("store-1", "session-0", code=code)
            system.take("session-0")
            system.until("session-0", state="open")
            found = asyncio.run(change(seq))
            command = [sys.executable, "-c", OLD_READER, ",".join(system.addresses), TOKEN]
            environment = next_version.environment(released)
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            assert done.returncode == 0, done.stderr
            assert json.loads(done.stdout) == [["3.10", {"a": "b"}]] + [["3.10", {}]] * (seq - 1) + [["draft", {}]] * (3 - seq)
    assert found == [(BodyForm.WRITTEN, sent_at_us)] * 3
