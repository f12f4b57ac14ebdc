"""One write task of `write_sessions`, without Ray."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

from in_process_system import TOKEN, System, in_system
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client, Limits, Unavailable, Unsent, UsageError
from trilogue.data_tools.importing.block_writer import BlockRow, Fields, Kept, Written, rows_of, write_rows

pytestmark = pytest.mark.real_clock

ROW = {"session": "s", "sender": "ann", "id": 1, "body": "x"}


def table(*rows: dict[str, Any]) -> pa.Table:
    return pa.Table.from_pylist([ROW | row for row in rows])


async def write_table(client: Client, rows: pa.Table, fields: Fields, kept: Kept = ()) -> Written:
    found = rows_of(rows, fields, kept)
    return await write_rows(client, sorted(found, key=BlockRow.place) if fields.order else found)


def test_a_body_does_not_depend_on_the_other_rows_of_its_block() -> None:
    at = datetime(2024, 1, 31, 9, 30, tzinfo=UTC)
    bodies = [
        {"type": "pay", "amount": 2.5, "fee": Decimal("0.125"), "at": at.astimezone(timezone(timedelta(hours=1)))},
        {"amount": 5, "type": "pay", "fee": Decimal("1.5"), "at": at, "items": [{"b": 1}, {"a": 2}]},
        {"type": "join"},
    ]
    rows, fields = [{"body": body} for body in bodies], Fields("id", nulls="omit")
    alone = [found.body for row in rows for found in rows_of(table(row), fields)]
    assert [found.body for found in rows_of(table(*rows), fields)] == alone
    assert alone[1:] == [
        b'{"amount":5,"at":"2024-01-31T09:30:00+00:00","fee":"1.5","items":[{"b":1},{"a":2}],"type":"pay"}',
        b'{"type":"join"}',
    ]
    with pytest.raises(UsageError, match=r"the member 'items' is null, .* nulls='omit' or nulls='keep'"):
        [*rows_of(table(*rows), Fields("id"))]


def test_an_ordered_categorical_is_not_sorted_by_its_text() -> None:
    ranks = pa.DictionaryArray.from_arrays([0], ["low", "high"], ordered=True)
    with pytest.raises(UsageError, match="order by a column of numbers"):
        [*rows_of(table({}).append_column("rank", ranks), Fields("id", order="rank"))]


@in_system
async def test_concurrent_attempts_keep_the_order_of_rows_from_several_senders(system: System):
    rows = table(*({"id": k, "sender": f"s{k // 2 % 3}", "body": str(k)} for k in range(60)))
    async with system.new_client() as other:
        first, second = await asyncio.gather(*(write_table(one, rows, Fields("id")) for one in (system.client, other)))
    assert await system.bodies("s") == [b"%d" % k for k in range(60)]
    assert first.counts["stored"] + second.counts["stored"] == 60


@in_system
async def test_rows_are_ordered_by_their_column_and_then_by_their_key(system: System):
    rows = table({"id": 3, "at": 1, "body": "b"}, {"id": 1, "at": 2, "body": "c"}, {"id": 2, "at": 1, "body": "a"})
    await write_table(system.client, rows, Fields("id", order="at"))
    assert await system.bodies("s") == [b"a", b"b", b"c"]


@in_system
async def test_further_columns_become_headers_and_members(system: System):
    kept = (("headers.thread", "thread"), ("headers.other", "absent"), ("body.text", "body"), ("body.n", "n"))
    rows = table({"thread": "1.100", "n": 2**63 - 1}, {"id": 2, "thread": None, "n": None})
    await write_table(system.client, rows, Fields("id", nulls="keep"), kept)
    assert [(one.body, one.headers) for one in await system.client.history("s")] == [
        (b'{"text":"x","n":9223372036854775807}', {"thread": "1.100"}),
        (b'{"text":"x","n":null}', {}),
    ]


@in_system
async def test_a_key_belongs_to_its_session_and_a_conflict_stops_no_later_row(system: System):
    await system.client.send("s", b"first", key="1")
    written = await write_table(system.client, table({}, {"id": 2}, {"id": 2}, {"session": "t"}), Fields("id"))
    assert written.counts == {"stored": 2, "already_present": 1, "conflicting": 1}
    assert written.conflict == "the row with the key '1' of session 's'"
    assert (await system.bodies("s"), await system.bodies("t")) == ([b"first", b"x"], [b"x"])


@in_system
async def test_values_of_other_types_are_converted(system: System):
    rows = table(
        {"session": 7, "sender": None, "body": {"a": 1}, "headers": {"x": "1"}},
        {"session": 7, "id": 2, "body": {"a": 2}, "headers": {"y": "2"}},
    )
    await write_table(system.client, rows, Fields("id", sender="job"))
    found = [(one.sender, one.body, dict(one.headers)) for one in await system.client.history("7")]
    assert found == [("job", b'{"a":1}', {"x": "1"}), ("ann", b'{"a":2}', {"y": "2"})]


@in_system
async def test_encoded_columns_are_ordered_and_nested_values_become_json(system: System):
    names = pa.DictionaryArray.from_arrays(pa.array([0, 1]), pa.array(["b", "a"], pa.string_view()))
    body = pa.array([[("k", float("nan"))], [("k", 1.0)]], pa.map_(pa.string(), pa.float64()))
    rows = pa.table({"session": pa.RunEndEncodedArray.from_arrays([2], ["s"]), "sender": names, "id": names, "body": body})
    await write_table(system.client, rows, Fields("id", order="id"))
    assert await system.bodies("s") == [b'{"k":1}', b'{"k":null}']


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"body": None}, "key 1 of session 's': the body is null"),
        ({"id": None}, "the key is None"),
        ({"id": 1.5}, "the key is 1.5"),
        ({"id": ""}, "idempotency key"),
        ({"sender": None}, "the sender is None"),
        ({"session": "$trilogue/x"}, "reserved"),
        ({"headers": "text"}, "headers is 'text'"),
        ({"headers": {"a": 1}}, "key 1 of session 's'"),
        ({"body": b"x" * 3_000_000}, "key '1' of session 's'"),
        ({"at": None}, "'at' has nulls"),
        ({"at": [1]}, "cannot be sorted by 'at'"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@in_system
async def test_a_bad_row_is_named_with_its_cause(system: System, row: dict[str, Any], cause: str):
    with pytest.raises(UsageError, match=cause):
        await write_table(system.client, table({"at": 0} | row), Fields("id", order="at"))
    assert await system.bodies("s") == []


@in_system
async def test_rows_pass_a_small_outbox_in_order_up_to_a_bad_one(system: System):
    rows = table(*({"id": k, "session": "$trilogue/x" if k == 45 else "s", "body": str(k)} for k in range(46)))
    limits = Limits(outbox_messages_max=8, in_flight_messages_max=8)
    async with Client(address=",".join(system.known.addresses), token=TOKEN, limits=limits) as client:
        with pytest.raises(UsageError, match=r"^the row with the key '45' of session '.trilogue/x': session .* reserved"):
            await write_table(client, rows, Fields("id"))
    assert await system.bodies("s") == [b"%d" % k for k in range(45)]


@in_system
async def test_a_long_outage_ends_the_task(system: System):
    with suppress(Unsent):
        address, limits = ",".join(system.known.addresses), tuned(import_outage_ms=200)
        async with Client("ann", address=address, token=TOKEN, close_timeout_s=0, limits=limits) as client:
            await client.send("s", b"x")
            await system.close()
            with pytest.raises(Unavailable, match="repeat the call"):
                await write_table(client, table({}), Fields("id"))
