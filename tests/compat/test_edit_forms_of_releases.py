"""The edits that a client of release 0.9.0 has made on a system of 0.8.0 keep their forms, and imported writes their times."""

import releases
from evaluating import EVALUATE_LINES, program
from left_data import left_by
from trilogue.actors.protocol.format.body_forms import BodyForm

SENT_AT_US = 1_700_000_000_000_000
PROGRAM = f"""
import asyncio, json, sys
from trilogue import Client, SyncClient
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.ids import producer_id_of
from trilogue.actors.protocol.provenance import form_of_message, shown_time_us
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement
from trilogue.data_tools.importing.requests import Requests

async def place(*headers):
    placed = [PlacedMessage("ann/" + "0" * 32, {SENT_AT_US}, b"draft", pack_headers(one)) for one in headers]
    async with Client("ann") as client:
        await Requests(client).place(Placement("room", producer_id_of("import", "a", 0), 0, 1, placed))

with SyncClient("ann", connect_timeout_s=300) as client:
{EVALUATE_LINES}
"""


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_9)) as later:
        assert later("asyncio.run(place({'a': 'b'}, None))") is None
        later("client.replace('room', 1, b'3.10')")


def test_forms_and_times_stay(tmp_path):
    with left_by(releases.V0_8, "edit-forms", leave, tmp_path), program(PROGRAM, None) as new:
        new("client.replace('room', 2, b'3.10')")
        found = new(
            "[(one.body.decode(), one.headers, form_of_message(one), shown_time_us(one)) for one in client.history('room')]"
        )
    assert found == [["3.10", headers, BodyForm.WRITTEN, SENT_AT_US] for headers in ({"a": "b"}, {})]
