"""An edited body reads as it would in a new message from the party that has made the edit."""

import asyncio
import contextlib
import copy
import json
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest

from asgi import AsgiRequest
from in_process_system import System, in_system
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.ids import RELAYED, producer_id_of, sender_id_of
from trilogue.actors.protocol.provenance import form_of, form_of_message, imported_id_of
from trilogue.actors.protocol.sequencing.mutations import REPLACE, Mutation
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.cluster.gateway import Gateway
from trilogue.data_tools.importing.requests import Requests

VALUES = [b"3.10", b"12,50", b"42", b'"done"', b"9007199254740993", b"[1]", b'{"a": 3.10}', b'{"a":1},{"a":2}']
BODIES = [*VALUES, b"see you at 6", b" 7"]
PARTIES = ("python", "http", "browser", "import")
Ask = Callable[..., AsgiRequest]


@contextlib.asynccontextmanager
async def serving(system: System) -> AsyncIterator[Ask]:
    gateway = Gateway(client=system.new_client)
    await gateway.open()
    yield partial(AsgiRequest, gateway)
    await gateway.close()


async def place(client: Client, session: str, form: BodyForm, body: bytes, headers: bytes = b"") -> None:
    head = (await client.heads([session]))[session]
    message = PlacedMessage(sender_id_of("ann", imported_id_of(form, body, headers)), 1, body, headers)
    await Requests(client).place(Placement(session, producer_id_of("import", str(head), 0), head, head + 1, [message]))


async def send(client: Client, ask: Ask, party: str, session: str, body: bytes) -> None:
    if party == "python":
        await client.send(session, body)
    elif party == "import":
        await place(client, session, BodyForm.TEXT, body)
    else:
        headers = {"message_headers": '{"trilogue-id":"a"}'} if party == "browser" else {}
        assert (await ask("POST", f"stream/{session}", b"[%b]" % body, **headers)).status == 204


async def edit(client: Client, ask: Ask, party: str, session: str, seq: int, body: bytes) -> None:
    if party == "python":
        await client.replace(session, seq, body)
    elif party == "import":
        await parts_of(client).mutations.replace(session, seq, body, "import", BodyForm.TEXT)
    else:
        query = "?form=value" if party == "browser" else ""
        assert (await ask("PUT", f"message/{session}/{seq}{query}", b"[%b]" % body)).status == 204


def contents(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{name: row[name] for name in ("values", "text", "json", "base64") if name in row} for row in rows]


async def reads(ask: Ask, session: str) -> dict[str, Any]:
    return {
        "plain": (await ask("GET", f"stream/{session}")).body,
        "messages": contents((await ask("GET", f"stream/{session}?view=messages")).json),
        "console": contents((await ask("GET", f"/console/api/messages?session={session}&limit=50")).json["messages"]),
    }


@pytest.mark.sampled("web", every=2)
@pytest.mark.parametrize("editor", PARTIES)
@in_system
async def test_an_edit_reads_like_a_new_message_of_its_editor(system: System, editor: str) -> None:
    client, bodies = system.client, BODIES if editor in ("python", "import") else VALUES
    async with serving(system) as ask:

        async def fill(author: str) -> None:
            await ask("PUT", f"stream/{author}")
            for seq, body in enumerate(bodies, 1):
                await send(client, ask, editor if author == "new" else author, author, body if author == "new" else b'"draft"')
                if author != "new":
                    await edit(client, ask, editor, author, seq, body)

        await asyncio.gather(*map(fill, ["new", *PARTIES]))
        expected = await reads(ask, "new")
        assert len(expected["messages"]) == len(expected["console"]) == len(bodies)
        for author in PARTIES:
            assert await reads(ask, author) == expected, author
            assert contents((await ask("GET", f"stream/{author}?view=edits")).json) == expected["messages"], author


@in_system
async def test_the_last_edit_decides_and_only_a_string_with_quotes_of_its_own_is_verbatim(system: System) -> None:
    client = system.client
    async with serving(system) as ask:
        await ask("PUT", "stream/s")
        await send(client, ask, "browser", "s", b'"draft"')
        for party, body, expected in [
            ("python", b"3.10", {"values": ["3.10"]}),
            ("http", b"3.10", {"values": [3.1], "text": "3.10"}),
            ("browser", b'"a"', {"values": ["a"]}),
            ("python", b'"a"', {"values": ["a"], "text": '"a"', "verbatim": True}),
            ("import", b'"a"', {"values": ['"a"']}),
        ]:
            await edit(client, ask, party, "s", 1, body)
            assert (await ask("GET", "stream/s?view=edits")).json == [{"seq": 1, "edit": "replaced", **expected}]
        await parts_of(client).mutations.once(Mutation("s", REPLACE, body=b"3.10", seq=1, of_anyone=True), "ann")  # No form.
        assert contents((await ask("GET", "stream/s?view=messages")).json) == [{"values": [3.1], "text": "3.10"}]


async def read_in_every_way(client: Client, cursor: str) -> list[Any]:
    async with client.subscribe("s", after=0) as live:
        messages = [await anext(live), *await client.history("s"), *await client.history("s", last=1)]
    messages += [one for page in await asyncio.gather(*(client.history("s", limit=1) for _ in range(8))) for one in page]
    for start, changes in ((None, False), (cursor, True)):
        async with client.follow("s", start, live=False, changes=changes) as followed:
            messages.append(await anext(followed))
    assert {(one.body, one.edit, json.dumps(one.headers)) for one in messages} == {(b"3.10", "replaced", '{"a": "b"}')}
    assert (await client.table("s"))["body"].to_pylist() == [b"3.10"]
    assert [(one.kind, one.revision, one.body) for one in await client.edits("s")] == [(10, 1, b"3.10")]
    bulk = parts_of(client).bulk
    [one], _ = await bulk.with_stores_of("s", partial(bulk.edits, after=("s", 0)))
    return [form_of(one.kind), *map(form_of_message, [*messages, copy.deepcopy(messages[0]._replace(n=1))])]


@pytest.mark.part("web")
@in_system
async def test_every_read_has_the_form_also_after_a_division(system: System) -> None:
    client = system.client
    await client.send("s", b"draft", headers={"a": "b"})
    async with client.follow("s", live=False, changes=True) as followed:
        await anext(followed)
        cursor = followed.cursor
    await client.replace("s", 1, b"3.10")
    assert {*await read_in_every_way(client, cursor)} == {BodyForm.WRITTEN}
    await system.divide(4)
    assert {*await read_in_every_way(client, cursor)} == {BodyForm.WRITTEN}


@pytest.mark.part("web")
@pytest.mark.parametrize("headers", [{}, {"trilogue-id": "a"}])
@in_system
async def test_a_copy_with_the_form_of_its_original_reads_the_same(system: System, headers: dict[str, str]) -> None:
    client = system.client
    async with serving(system) as ask:
        await asyncio.gather(*(client.post("old", body, headers=headers) for body in BODIES))
        await client.send_batch("old", BODIES, headers=headers)
        originals = await client.history("old")
        assert RELAYED in originals[-1].sender_id
        for one in originals:
            await place(client, "new", form_of(RUN, one.sender_id), one.body, pack_headers(headers or None))
        assert await reads(ask, "new") == await reads(ask, "old")
