"""The index finds the same places and CRCs in frames with long bodies as msgpack and zlib do."""

import random
import zlib

import msgpack
import pytest

from trilogue.actors.index.recent import Recent
from trilogue.actors.protocol.format.frames import HEADER_BYTES, encode_frame
from trilogue.actors.protocol.format.records import KEYED, RUN


@pytest.mark.parametrize("seed", range(8))
def test_each_record_is_indexed_with_its_place_its_seqs_and_its_crc(seed):
    rng, records, next_seq = random.Random(seed), [], 1
    for _ in range(rng.choice([1, 1, 2, 20])):
        bodies = [rng.randbytes(rng.choice([0, 300, 20_000, 20_000, 70_000, 70_000])) for _ in range(rng.choice([1, 1, 3]))]
        fields = ["s", "ann/1", next_seq, next_seq, 5, [5] * len(bodies), bodies]
        kinds = [RUN, *fields], [RUN, *fields, [b"\x80"] * len(bodies)], [KEYED, *fields, [None] * len(bodies)]
        records.append(rng.choices(kinds, [4, 1, 1])[0])
        next_seq += len(bodies)
    payload = msgpack.packb(records)
    frame, _ = encode_frame(log_id=1, partition=0, epoch=1, index=1, prev_crc=0, count=1, committed_upto=0, payload=payload)

    recent = Recent(0, 0)
    recent.take(frame, lambda _: 0, lambda _: 0)

    part = recent.sessions.part("s")
    assert part.last_seq == next_seq - 1
    for number, record in enumerate(records):
        place, packed = part.place(number), msgpack.packb(record)
        assert place.offset > HEADER_BYTES
        assert frame[place.offset : place.offset + place.size] == packed
        assert (place.crc, place.messages) == (zlib.crc32(packed), len(record[7]))
