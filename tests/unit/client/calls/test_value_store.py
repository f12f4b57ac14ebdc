"""The references to large values, and the writing and reading of their pieces."""

import asyncio
import hashlib
import random
import zlib
from unittest import mock

import msgpack
import pytest

from in_process_system import in_system
from trilogue.actors.protocol.format.handler_sessions import value_name
from trilogue.actors.protocol.sequencing.mutations import APPEND, DELETE, Mutation
from trilogue.client.client import parts_of
from trilogue.client.reading.bulk import PartitionStores
from trilogue.commits.calls import large_values
from trilogue.commits.calls.call_messages import CALL, CallMessage, unpack_call
from trilogue.commits.calls.large_values import ArrivingArguments
from trilogue.commits.calls.outcomes import VALUE, failure_in

DATA = random.Random(1).randbytes(3_000_000)
LARGE = large_values.large_value(DATA[:5], DATA[5:700_000], b"", DATA[700_000:])
PIECES = 12
HUGE = random.Random(2).randbytes(6_000_000)


def test_a_call_comes_back_from_its_reference_and_its_value():
    call = CallMessage(CALL, "put", {"a": DATA, "b": "é"}, detail=["A/1"])
    body, value = large_values.detach_call(call)
    assert len(body) < 100
    assert large_values.ref_of_body(body) == value.ref
    assert large_values.with_arguments(unpack_call(body), b"".join(value.parts)) == call


def test_the_reference_of_an_outcome_is_a_failure_only_for_an_earlier_release():
    outcome, value = large_values.detach_outcome(VALUE, DATA)
    assert large_values.ref_of_outcome(outcome) == value.ref
    assert failure_in(outcome) is None
    assert "upgrade trilogue" in msgpack.unpackb(outcome[1:])[1]


@in_system
async def test_concurrent_and_later_writers_of_a_value_store_each_piece_once(system):
    parts = parts_of(system.client)
    assert await parts.values.read("A/1", LARGE.ref) is None
    await asyncio.gather(*(parts.values.write_arguments("A/1", LARGE) for _ in range(3)))
    await parts.values.write_result("A/1", LARGE, 1)
    await parts.values.note_use("A/1", LARGE.ref, 1)
    assert await parts.values.read("A/1", LARGE.ref) == DATA
    name = value_name("A/1", LARGE.ref.digest, parts.links.known_layout.partitions)
    assert await parts.history.heads([name]) == {name: 1 + PIECES + 5}


def arrived(value, piece_bytes):
    arguments = ArrivingArguments(len(value))
    for at in range(0, len(value), piece_bytes):
        arguments.write(value[at : at + piece_bytes])
    return arguments.getvalue()


@pytest.mark.parametrize("piece_bytes", [1, 7, 1_000])
@pytest.mark.parametrize("arguments", [{}, {"a": b""}, {"é" * 200: b"", "b": DATA[:500], "c": "téxt", "d": b"1"}], ids=len)
def test_arguments_come_back_from_pieces_of_any_size(arguments, piece_bytes):
    _, value = large_values.detach_arguments(arguments)
    whole = b"".join(value.parts)
    assert arrived(whole, piece_bytes) == arguments
    for other_value in (VALUE + DATA[:500], whole[:-1], whole + b"\0", whole + whole[1:] + b"\xa1"):
        assert arrived(other_value, piece_bytes) is None


@pytest.mark.sampled("core")
@pytest.mark.parametrize("has_crc", [True, False])
@pytest.mark.parametrize("data", [DATA[:1_500_000], HUGE], ids=len)
@pytest.mark.parametrize("damage", ["none", "one bit", "swapped", "short", "long"])
@in_system
async def test_a_reader_returns_only_the_value_that_was_meant(system, has_crc, data, damage):
    """The value is stored by hand, as its format says, with pieces that are intact messages."""
    parts = parts_of(system.client)
    ref = large_values.ValueRef(hashlib.sha256(data).digest(), len(data))
    pieces = [data[at : at + 500_000] for at in range(0, len(data), 500_000)]
    if damage == "swapped":
        pieces[:2] = pieces[1::-1]
    else:
        last = pieces[-1]
        pieces[-1] = {"none": last, "one bit": bytes([last[0] ^ 1]) + last[1:], "short": last[:-1], "long": last + b"x"}[damage]
    header = ["A/1", ref.digest, len(data), 500_000, *[zlib.crc32(data)] * has_crc]
    name = value_name("A/1", ref.digest, (await parts.links.layout()).partitions)
    for body in (msgpack.packb(header), *pieces, msgpack.packb([0, 0, "", 3600])):
        await parts.mutations.once(Mutation(name, APPEND, body=body), "$")
    assert await parts.values.read("A/1", ref) == (data if damage == "none" else None)


@in_system
async def test_a_long_value_that_is_deleted_while_it_is_read_is_not_stored(system):
    parts, value = parts_of(system.client), large_values.large_value(HUGE)
    await parts.values.write_arguments("A/1", value)
    assert await parts.values.read("A/1", value.ref) == HUGE
    body_at = PartitionStores.body_at

    async def after_deletion(stores, name, seq):
        await parts.mutations.once(Mutation(name, DELETE), "$")
        return await body_at(stores, name, seq)

    with mock.patch.object(PartitionStores, "body_at", after_deletion):
        assert await parts.values.read("A/1", value.ref) is None


@in_system
async def test_no_piece_exceeds_the_limit_that_the_system_has_announced(system):
    parts, value = parts_of(system.client), large_values.large_value(HUGE)
    layout = await parts.links.layout()
    name = value_name("A/1", value.ref.digest, layout.partitions)
    await parts.mutations.look(name)
    link = parts.links.link(layout.log_of(name))
    assert link.body_bytes_max == 2 << 20
    link.body_bytes_max = 1_000_000
    await parts.values.write_arguments("A/1", value)
    assert await parts.history.heads([name]) == {name: 1 + 6 + 1}
