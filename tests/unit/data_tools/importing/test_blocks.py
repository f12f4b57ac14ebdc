"""An import handles its rows in blocks and pages, and that changes no result."""

import hashlib
import json
from contextlib import closing
from datetime import UTC, datetime, timedelta
from random import Random

import msgpack
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport
from trilogue.cluster import import_messages
from trilogue.data_tools.importing import staging
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.rows import Row
from trilogue.data_tools.importing.sorting import Ordering
from trilogue.data_tools.importing.times import LocalMicroseconds, Microseconds, TimeReader
from trilogue.testing import TestSystem

pytestmark = [pytest.mark.guarantee("G16"), pytest.mark.quick, pytest.mark.real_clock]
SPELLINGS = {
    "zulu": lambda time: f"{time:%Y-%m-%dT%H:%M:%S}Z",
    "offset": lambda time: f"{time:%Y-%m-%d %H:%M:%S.%f}-03:30",
    "hours": lambda time: f"{time:%Y-%m-%d %H:%M:%S}.5+02",
    "local": lambda time: f"{time:%Y-%m-%d %H:%M:%S}",
    "seconds": lambda time: int(time.timestamp()),
    "slack": lambda time: f"{time.timestamp():.6f}",
    "float": lambda time: round(time.timestamp(), 3),
    "ms": lambda time: int(time.timestamp() * 1000),
    "us": lambda time: str(int(time.timestamp() * 10**6)),
    "typed": lambda time: Microseconds(time.timestamp() * 10**6),
    "typed local": lambda time: LocalMicroseconds(time.timestamp() * 10**6),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_column_of_times_is_read_as_each_of_its_times(spelling) -> None:
    rng, taken = Random(spelling), 0
    starts = [datetime(*day, tzinfo=UTC) for day in ((2023, 10, 29), (2023, 3, 26), (1975, 1, 1), (2001, 9, 9), (2200, 1, 1))]
    for _ in range(300):
        options = rng.choice((None, None, None, "s", "ms", "%Y-%m-%d %H:%M:%S")), rng.choice((None, "UTC", "Europe/Paris"))
        reader = TimeReader(*options, None, findings := InputFindings(""))
        field, start = rng.choice(("sent_at", "sent_at", "sent_at_us")), rng.choice(starts)
        values = [SPELLINGS[spelling](start + timedelta(seconds=rng.uniform(0, 20_000))) for _ in range(2)]
        values += rng.choice([[]] * 8 + [[None], ["2023-02-30T00:00:00Z"], ["1700000000\n1700000000"], [202310291200]])
        if (column := reader.usual_times_us(field, values)) is not None:
            assert column == [reader.time_us(field, one) for one in values]
            assert findings.notes == []
            taken += 1
    assert taken > 10


@pytest.mark.parametrize("is_reversed", [False, True])
@pytest.mark.parametrize("by", ["position", "order", "seq", "shuffled seq"])
def test_sessions_that_exceed_the_memory_are_sorted_and_hashed_as_a_whole(by, is_reversed) -> None:
    rng = Random(by)
    seqs = rng.sample(range(1, 400), 300) if "seq" in by else [None] * 300
    rows = [
        Row(
            rng.choice("aaaaaaaaabbbbbbbbbc"),
            seq,
            "ann",
            False,
            None,
            b"%d" % k,
            b"",
            rng.randrange(9) if by == "order" else None,
        )
        for k, seq in enumerate(sorted(seqs) if by == "seq" else seqs)
    ]
    with closing(staging.Staging(InputFindings(""), memory_bytes=10_000, page_messages_max=7)) as staged:
        for start in range(0, 300, 10):
            staged.add("row", range(start, start + 10), rows[start : start + 10])
        staged.arrange(int, Ordering(is_reversed=is_reversed))
        assert [one.name for one in staged.sessions()] == ["a", "b", "c"]
        for session in staged.sessions():
            own = [row for row in (rows[::-1] if is_reversed else rows) if row.session == session.name]
            own.sort(key=lambda row: row.seq or row.order or 0)
            bodies = {row.seq or k: row.body for k, row in enumerate(own, 1)}
            expected, hashed = [], b""
            for seq in range(min(bodies), max(bodies) + 1):
                hashed += msgpack.packb((seq, "ann", None, bodies[seq], b"") if seq in bodies else seq)
                expected.append((seq, bodies.get(seq), hashlib.blake2b(hashed, digest_size=len(session.fingerprint)).digest()))
                assert staged.rows_upto(session.name, seq) == sum(one <= seq for one in bodies)
                assert staged.message(session.name, seq).body == bodies.get(seq)
            assert [(one.seq, one.body, one.fingerprint) for one in staged.messages(session.name, 0)] == expected
            assert session.fingerprint == expected[-1][2]


def test_rows_with_different_members_keep_their_order_across_blocks(tmp_path) -> None:
    more = [{}, {"headers": {"k": "v"}}, {"session": "skipped"}, {"body": {"n": 1.0}}, {"other": 1}]
    rng = Random(1)
    rows = [{"session": "room", "sender": "ann", "body": str(k), **rng.choice(more)} for k in range(2500)]
    (tmp_path / "rows").write_text("\n".join(map(json.dumps, rows)))
    with TestSystem() as system:
        import_messages(tmp_path / "rows", exclude=["skipped"])
        stored = [(json.loads(one.body), one.headers) for one in system.client.history("room", limit=10_000)]
    wanted = [row for row in rows if row["session"] == "room"]
    assert stored == [(int(row["body"]) if row["body"] != {"n": 1} else {"n": 1}, row.get("headers", {})) for row in wanted]


def test_bad_rows_are_named_in_their_order_each_with_its_first_fault(tmp_path) -> None:
    rows = [json.dumps({"session": "room", "sender": "ann", "body": "x"})] * 1200
    rows[1100] = json.dumps({"session": "room", "sender": "ann", "body": "x", "sent_at": "never"})
    rows[1101] = json.dumps({"session": "", "sender": None, "body": "x"})
    rows[1102] = "{"
    rows[1103] = json.dumps({"session": "room", "sender": "ann", "body": None})
    (tmp_path / "rows").write_text("\n".join(rows))
    faults = "line 1101: sent_at .*; line 1102: the session is empty.*; line 1103: it is not valid JSON.*; line 1104: the body"
    with TestSystem(), pytest.raises(InvalidImport, match=faults):
        import_messages(tmp_path / "rows")


def test_columns_that_are_read_at_different_paces_stay_in_their_rows(tmp_path) -> None:
    rng = Random(1)
    bodies = [f"{k} " + "x" * rng.choice([0] * 100 + [700_000]) for k in range(2500)]
    senders = [f"user-{k % 7}" for k in range(2500)]
    columns = {"session": ["room"] * 2500, "sender": pa.array(senders).dictionary_encode(), "body": bodies}
    pq.write_table(pa.table(columns | {"seq": range(1, 2501)}), tmp_path / "rows", row_group_size=1100)
    with TestSystem() as system:
        import_messages(tmp_path / "rows")
        stored = system.client.table("room")
    assert (stored["sender"].to_pylist(), stored["body"].cast(pa.string()).to_pylist()) == (senders, bodies)
