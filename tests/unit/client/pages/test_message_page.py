"""Messages and tables have exactly the values of their batches, whichever columns those share."""

import random

import msgpack
import pyarrow as pa
import pytest

from trilogue import wire
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import with_import_mark
from trilogue.actors.protocol.format.records import ERASED, FORMED, REPLACED
from trilogue.client.pages.columns import PLAIN_SCHEMA, SCHEMA, joined_tables
from trilogue.client.pages.message_page import MessagePage

pytestmark = [pytest.mark.quick, pytest.mark.guarantee("G17")]

EDITS = {0: "", REPLACED: "replaced", ERASED: "erased", FORMED + BodyForm.VALUE: "replaced"}


def generated(rng):
    """Return a batch, and for each row its fields, its headers and its kind of edit."""
    count = rng.choice([1, 2, 17])

    def column(values):
        return rng.choices(rng.sample(values, rng.choice([1, len(values)])), k=count)

    def numbers():
        first = rng.choice([1, 1 << 62])
        return [first + k * rng.choice([1, 1, 1, 1, 1, 3]) for k in range(count)]

    sessions, senders = column(["a", "ü" * 40, "語", *rng.choice([[], ["\0", "a\0b"]])]), column(["ann", "b/ö"])
    origins, ns, seqs = column(["/" + "0" * 32, "/" + "f" * 32]), numbers(), numbers()
    stored, sent = column([7, 1_800_000_000_000_000]), column([0, -(1 << 63), 5, (1 << 64) - 1])
    edits = column([*EDITS]) if rng.random() < 0.3 else [0] * count
    bodies = [b"" if edit == ERASED else rng.randbytes(rng.choice([0, 1, 300])) for edit in edits]
    headers = [
        {f"hé{k}": rng.choice(["", "v" * 31, "v" * 40, "ü" * 200]) for k in range(pairs)} for pairs in column([0, 1, 2, 15, 16])
    ]
    packed = [msgpack.packb(one) if one else b"" for one in headers]
    packed = [with_import_mark(one) if rng.random() < 0.05 else one for one in packed]
    batch = wire.ReaderBatch(sessions, senders, origins, ns, seqs, stored, sent, bodies, None, packed, edits)
    sender_ids = map(str.__add__, senders, origins)
    fields = zip(sessions, seqs, senders, sender_ids, ns, bodies, sent, stored, map(EDITS.get, edits), strict=True)
    return batch.shortest() if rng.random() < 0.7 else batch, [*zip(fields, headers, edits, strict=True)]


@pytest.mark.parametrize("seed", range(60))
def test_messages_and_tables_have_the_values_of_their_batches(seed):
    rng = random.Random(seed)
    batches, parts = zip(*(generated(rng) for _ in range(rng.choice([1, 1, 4]))), strict=True)
    stored = [wire.Block.of(one) if not any(one.listed(one.edits)) and rng.random() < 0.6 else one for one in batches]
    page, wanted = MessagePage(stored), [row for rows in parts for row in rows]
    found = [(one, one.headers, getattr(one, "edit_form", 0)) for one in page.messages()]
    assert found == [(fields, headers, BodyForm.VALUE * (edit > FORMED)) for fields, headers, edit in wanted]

    table = page.table()
    table.validate(full=True)
    assert table.schema == PLAIN_SCHEMA
    columns = [one.cast(pa.int64()) if pa.types.is_timestamp(one.type) else one for one in table.columns]
    assert [*zip(*(one.to_pylist() for one in columns), strict=True)] == [
        (*fields[:5], min(fields[6], (1 << 63) - 1), fields[7], None if edit == ERASED else fields[5], [*headers.items()])
        for fields, headers, edit in wanted
    ]
    assert joined_tables([MessagePage([one]).table().cast(SCHEMA) for one in batches]).cast(PLAIN_SCHEMA).equals(table)


def test_a_message_has_a_unique_key():
    batch = wire.ReaderBatch("room", "ann", "/", 7, 21, 99, 1, [b"a", b"b"])
    assert [one.unique_key for one in MessagePage([batch]).messages()] == ["room_21", "room_22"]


def test_an_empty_page_has_all_columns():
    assert MessagePage([]).messages() == []
    assert MessagePage([]).table().equals(PLAIN_SCHEMA.empty_table())
    assert joined_tables([]).equals(SCHEMA.empty_table())


@pytest.mark.parametrize(
    "wrong", [{"sessions": "t"}, {"sessions": ["s", "t"]}, {"seqs": 0}, {"seqs": [3, 5]}, {"senders": ["ann"]}, {"edits": [0]}]
)
def test_a_page_of_a_history_needs_consecutive_messages_of_its_session(wrong):
    fields = {"sessions": ["s", "s"], "senders": "ann", "origins": "/", "ns": 1, "seqs": [3, 4], "bodies": [b"a", b"b"]}
    fields |= {"stored_at_us": 1, "sent_at_us": 1}
    wire.ReaderBatch(**fields).check_page("s")
    with pytest.raises(ValueError, match=r"page|columns"):
        wire.ReaderBatch(**fields | wrong).check_page("s")
