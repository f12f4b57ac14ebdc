"""`post_many` takes a sender for each message, and an Arrow table. A session keeps the posted order of all senders."""

import pyarrow as pa
import pytest

from in_process_system import in_system
from real_traffic import RealTraffic
from trilogue.client import InvalidBatch, InvalidHeaders, InvalidSender, InvalidSession, MessageTooLarge
from trilogue.testing import TestSystem

HEADERS = pa.map_(pa.string(), pa.string())
ROWS = {"session": ["a", "b", "a"], "body": [b"1", b"", b"3"], "sender": ["ann", None, "bö"], "key": ["k", None, None]}


@pytest.fixture(scope="module")
def client():
    with TestSystem() as system:
        yield system.client


def stored(client, session):
    return [(one.sender, one.body, one.headers) for one in client.history(session)]


@pytest.mark.guarantee("G4")
@in_system
async def test_each_session_has_its_messages_in_the_posted_order(system):
    traffic = RealTraffic(1)
    for call in [traffic.post(system.client, 300) for _ in range(10)]:
        await call
    assert await traffic.wrong_sessions(system.client) == []


@pytest.mark.real_clock
@pytest.mark.parametrize(
    "convert",
    [
        pytest.param(lambda table: table, id="table"),
        pytest.param(lambda table: table.to_batches()[0], id="batch"),
        pytest.param(lambda table: pa.concat_tables([table[:1], table[1:]]), id="chunks"),
        pytest.param(lambda table: table.set_column(0, "session", table["session"].dictionary_encode()), id="dictionary"),
        pytest.param(lambda table: table.set_column(1, "body", table["body"].cast(pa.large_binary())), id="large"),
        pytest.param(lambda table: table.set_column(1, "body", table["body"].cast(pa.binary_view())), id="views"),
        pytest.param(lambda table: table.set_column(1, "body", table["body"].dictionary_encode()), id="bodies"),
        pytest.param(lambda table: table.set_column(4, "headers", pa.array([{"t": "x"}, None, {"u": ""}])), id="struct"),
    ],
)
def test_a_table_has_the_effect_of_its_rows(client, convert, request):
    a, b = (f"{request.node.callspec.id}-{name}" for name in "ab")
    headers = pa.array([[("t", "x")], None, [("u", "")]], HEADERS)
    table = convert(pa.table({**ROWS, "session": [a, b, a], "headers": headers}))
    acks = client.post_many(table, sender="shop").result()
    assert [(ack.session, ack.seq, ack.sender) for ack in acks] == [(a, 1, "ann"), (b, 1, "shop"), (a, 2, "bö")]
    assert stored(client, a) == [("ann", b"1", {"t": "x"}), ("bö", b"3", {"u": ""})]
    assert stored(client, b) == [("shop", b"", {})]
    assert [ack.duplicate for ack in client.post_many(table, sender="shop").result()] == [True, False, False]


@pytest.mark.real_clock
def test_a_table_that_was_read_can_be_posted(client):
    client.post_many([("from", b"1"), ("from", b"2")], sender=["ann", "bob"], headers=[{"t": "x"}, None]).result()
    with client.follow("from") as reader:
        followed = reader.table()
    for name, table in (("followed", followed), ("whole", client.table("from"))):
        client.post_many(table.drop_columns("session").append_column("session", pa.array([name] * 2))).result()
        assert stored(client, name) == [("ann", b"1", {"t": "x"}), ("bob", b"2", {})]


@pytest.mark.real_clock
@pytest.mark.parametrize(
    ("columns", "options", "error", "text"),
    [
        ({"price": [1, 2, 3]}, {}, InvalidBatch, "'price' would not be stored"),
        ({"body": ["1", "2", "3"]}, {}, TypeError, "must be binary, not string"),
        ({"body": [b"1", None, b"3"]}, {}, TypeError, r"messages\[1\]: a body must be bytes, not null"),
        ({"body": [b"1", bytes(3 << 20), b"3"]}, {}, MessageTooLarge, r"messages\[1\]"),
        ({"session": [1, 2, 3]}, {}, TypeError, "'session' must have strings"),
        ({"session": ["a", None, "a"]}, {}, InvalidSession, r"messages\[1\]"),
        ({"sender": ["ann", "", "bob"]}, {}, InvalidSender, r"messages\[1\]"),
        ({"headers": pa.array([[], [("t", "x"), ("t", "y")], []], HEADERS)}, {}, InvalidHeaders, r"messages\[1\].*twice"),
        ({"headers": [{"t": 1}] * 3}, {}, TypeError, "'t' must have strings"),
        ({}, {"keys": ["a", "b", "c"]}, InvalidBatch, "pass only one"),
    ],
)
def test_a_bad_table_is_named_and_stores_nothing(client, columns, options, error, text):
    with pytest.raises(error, match=text):
        client.post_many(pa.table(ROWS | columns), **options)
    client.flush()
    assert client.history("a") == []


@pytest.mark.real_clock
@pytest.mark.parametrize("form", ["dictionary", "views"])
@pytest.mark.parametrize("name", ["body", "session", "sender", "key", "headers"])
def test_a_column_that_repeats_a_large_value_is_refused_before_it_is_expanded(client, name, form):
    rows, kind = 100_000, pa.binary_view() if name == "body" else pa.string_view()
    one = pa.array(["x" * 1_000_000]).cast(kind)
    _, view, data = one.buffers()
    column = pa.Array.from_buffers(kind, rows + 1, [None, pa.py_buffer(view.to_pybytes()[:16] * (rows + 1)), data])[1:]
    if form == "dictionary":
        column = pa.DictionaryArray.from_arrays(pa.repeat(0, rows), one)
    if name == "headers":
        column = pa.StructArray.from_arrays([column], ["t"])
    with pytest.raises(InvalidBatch):
        client.post_many(pa.table({"session": pa.repeat("a", rows), "body": pa.repeat(b"", rows), name: column}))


@pytest.mark.real_clock
def test_a_list_of_senders_needs_one_for_each_message(client):
    with pytest.raises(InvalidSender, match="1 items, not 2"):
        client.post_many([("a", b""), ("a", b"")], sender=["ann"])
