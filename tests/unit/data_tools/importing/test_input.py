"""Files as people save them are imported like clean ones, or are refused with their cause and line."""

import gzip
import itertools
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport, UsageError
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

CSV = 'session,sender,body\n@,ann,"Hello, ""Zoë"""\n@,bob, ok\n@,bob, ok\n'
JSONL = "".join(
    json.dumps({"session": "@", "sender": sender, "body": body}, ensure_ascii=False) + "\n"
    for sender, body in (("ann", 'Hello, "Zoë"'), ("bob", " ok"), ("bob", " ok"))
)
EXPECTED = [(1, "ann", 'Hello, "Zoë"'.encode()), (2, "bob", b" ok"), (3, "bob", b" ok")]
HEADER = "session,sender,body\n"
ROW = '{"session": "@", "sender": "ann", "body": "x"}\n'
_numbers = itertools.count()


@pytest.fixture(scope="module")
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


@pytest.fixture
def session() -> str:
    return f"room-{next(_numbers)}"


def saved(directory: Path, session: str, text: str, encoding: str = "utf-8") -> Path:
    (path := directory / "input").write_bytes(text.replace("@", session).encode(encoding))
    return path


def messages(system: TestSystem, session: str) -> list[tuple[int, str, bytes]]:
    return [(one.seq, one.sender, one.body) for one in system.client.history(session)]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        *((text, encoding) for text in (CSV, JSONL) for encoding in ("utf-8", "utf-8-sig")),
        *((text.replace("\n", end), "utf-8") for text in (CSV, JSONL) for end in ("\r\n", "\r", "\n\n")),
        *((CSV.replace(",", delimiter).replace(f"o{delimiter}", "o,"), "utf-8") for delimiter in ";\t|"),
        ("Chat of Monday; all rooms\n,,\n" + CSV + ",,\n", "utf-8"),
        (CSV.replace("session,sender,body", '"Session",SENDER ,Text').rstrip(), "utf-8"),
    ],
    ids=itertools.count(),
)
def test_a_file_is_imported_the_same_however_it_was_saved(system, session, tmp_path, text, encoding) -> None:
    assert import_messages(saved(tmp_path, session, text, encoding)).stored == 3
    assert messages(system, session) == EXPECTED


@pytest.mark.parametrize("text", [CSV, JSONL], ids=["csv", "json"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-16-le", "utf-32", "cp1252"])
def test_another_encoding_must_be_named(system, session, tmp_path, text, encoding) -> None:
    path = saved(tmp_path, session, text, encoding)
    with pytest.raises(InvalidImport, match=r"line \d: it is not valid UTF-8: .* --encoding"):
        import_messages(path)
    import_messages(path, encoding=encoding)
    assert messages(system, session) == EXPECTED


def test_options_select_the_encoding_the_columns_and_the_sessions(system, session, tmp_path) -> None:
    """The report has a note for everything that was left out."""
    path = saved(tmp_path, session, "Title\nroom;sender;what;mood\n@;ann;Zoë;good\n\ntmp-1;ann;x;bad\n", "cp1252")
    path.write_bytes(gzip.compress(path.read_bytes()))
    report = import_messages(path, encoding="cp1252", columns={"session": "Room", "body": "what"}, exclude=["tmp-*"])
    assert messages(system, session) == [(1, "ann", "Zoë".encode())]
    assert messages(system, "tmp-1") == []
    assert report.notes == (
        "the column 'mood' is not imported",
        "the lines above the header in line 2 were skipped (1 row)",
        "empty rows were skipped (1 row)",
        "excluded sessions were left out (1 row)",
    )


def test_json_bodies_keep_their_spelling_and_base64_bodies_are_decoded(system, session, tmp_path) -> None:
    bodies = [
        '"body": {"body": 1.10, "id": 123456789012345678901.5}',
        '"body":[1, null]',
        '"body_base64": "/wA="',
        '"body": ""',
    ]
    import_messages(saved(tmp_path, session, "".join(f'{{"sender": 7, {body}, "session": "@"}}\n' for body in bodies)))
    expected = [b'{"body": 1.10, "id": 123456789012345678901.5}', b"[1, null]", b"\xff\x00", b""]
    assert messages(system, session) == [(seq, "7", body) for seq, body in enumerate(expected, 1)]


def test_headers_are_read_from_a_csv_field(system, session, tmp_path) -> None:
    import_messages(saved(tmp_path, session, 'session,sender,body,headers\n@,ann,x,\n@,ann,x,"{""k"": ""v""}"\n'))
    assert [one.headers for one in system.client.history(session)] == [{}, {"k": "v"}]


def test_send_times_are_read_in_each_unit(system, session, tmp_path) -> None:
    times = ["1700000000", "1700000000000", "1700000000000000", "1700000000000000000", "2023-11-14T23:13:20+01:00"]
    import_messages(saved(tmp_path, session, "session,sender,body,Sent At\n" + "".join(f"@,a,b,{time}\n" for time in times)))
    assert [one.sent_at_us for one in system.client.history(session)] == [1_700_000_000_000_000] * 5


def test_parquet_rows_are_sorted_by_seq_and_structs_become_json(system, session, tmp_path) -> None:
    time = datetime(1970, 1, 2, tzinfo=UTC)
    rows = [{"session": session, "sender": "ann", "seq": seq, "body": {"k": seq}, "sent_at": time} for seq in (2, 1)]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "input")
    import_messages(tmp_path / "input")
    assert [(one.body, one.sent_at_us) for one in system.client.history(session)] == [
        (b'{"k":1}', 86_400_000_000),
        (b'{"k":2}', 86_400_000_000),
    ]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (HEADER + '@,ann,"two\nlines"\n@,ann,a,b\n@,ann\n', "line 4: it has 4 fields, .*; line 5: it has 2 fields"),
        (HEADER + '@,ann,x\n@,ann,"open\n@,ann,x\n', "line 3: it is not valid CSV"),
        (HEADER + "@,ann,x\n@,,x\n", "line 3: the sender is empty: .* --default sender=VALUE"),
        (HEADER + "@,ann,x\n@ ,ann,x\n", "line 3: the session .* ends with a space"),
        (HEADER + "@,ann,x\n" + HEADER, "line 3: it repeats the header"),
        (HEADER + "@,ann,x\n$trilogue/x,ann,x\n", "line 3: .* reserved for handlers"),
        (HEADER + "@,ann,x\n@,ann,Zoë\n", "line 3: it is not valid UTF-8: .* --encoding"),
        (HEADER + "@,ann,x\n@,ann," + "x" * (2**21 + 1), "line 3: the body has 2,097,153 bytes"),
        ("Title\nsession;user;body\n@;ann;x\n", "line 2: .* no column 'sender' .* --column sender=NAME"),
        ("@,ann,x\n" + HEADER + "@,ann,y\n", "line 1: it looks like a row, but is above the header"),
        ("session,sender,body,Body\n@,ann,x,y\n", "line 1: .* several columns named"),
        ("session,sender,body,sent_at\n@,ann,x,01/02/2024\n", "line 2: sent_at is '01/02/2024'"),
        ("session,sender,body,seq\n@,ann,x,1\n@,ann,x,1\n", "line 3: seq 1 of session .* is also in line 2"),
        ("session,sender,body,seq\n@,ann,x,0\n", "line 2: seq is '0'"),
        ("session,sender,body,seq\n@,ann,x,1\n@,ann,x,999999999\n", "999,999,997 seqs are missing between 2 rows"),
        ((ROW + ROW.replace('"x"', '["a", {"b": 1}]')).replace("body", "text"), "line 2: .* --column body=text"),
        (ROW.replace('"x"', '"x", "headers": ["k", "1", "k", "2"]'), "'k' has the two values .* --column headers="),
        (ROW + ROW[:20], "line 2: it is not valid JSON"),
        (ROW + "7\n" * 9, "line 2: it is not a JSON object; .* and 4 more problems"),
        (ROW + ROW.replace('"x"', "null"), "line 2: the body is null"),
        (ROW + ROW.replace('"x"', '"x", "body": "y"'), "line 2: the key 'body' occurs twice"),
        (ROW + ROW.replace('"x"', '"x", "seq": 5'), "line 2: .* has a seq, but line 1 has none"),
        (ROW + ROW.replace('"x"', '"\\ud800"'), "line 2: the body has a lone surrogate"),
        (ROW + ROW.replace('"x"', '"x", "headers": ["k"]'), r"line 2: headers is \['k'\]"),
        (f"[{ROW},\n{ROW}{ROW}]", "line 4: it is not valid JSON"),
        (f"[{ROW},{ROW}", "line 3: it is not valid JSON"),
        (f"[{ROW}, 7]", "object 2: it is not a JSON object"),
        (ROW.replace('"ann"', "1.5"), "the sender is 1.5"),
        (ROW.replace('"ann"', "1234567890123456789.0"), "a float that has lost digits"),
        (ROW.replace('"ann"', '{"id": 1}'), "--column sender=COLUMN.FIELD"),
        (ROW.replace('"ann"', "null"), "--default sender=VALUE"),
        ("\x1f\x8b\x08", "compressed data is incomplete"),
        ("", "it is empty"),
        ("PK\x03\x04", "a spreadsheet"),
        ("PAR1 and no more", "not readable as Parquet"),
    ],
    ids=itertools.count(),
)
@pytest.mark.guarantee("G16")
def test_bad_input_is_refused_with_its_cause_and_nothing_is_stored(system, session, tmp_path, text, cause) -> None:
    with pytest.raises(InvalidImport, match=cause):
        import_messages(saved(tmp_path, session, text, "latin-1"))
    assert messages(system, session) == []


@pytest.mark.parametrize("option", ["exclude", "revive"])
def test_a_pattern_that_matches_nothing_is_refused(system, session, tmp_path, option) -> None:
    with pytest.raises(InvalidImport, match=f"--{option} 'privat': it matches no session"):
        import_messages(saved(tmp_path, session, CSV + "private,ann,x\n"), **{option: ["private", "privat"]})
    assert messages(system, session) == []


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"columns": {"colour": "x"}}, "no field"),
        ({"encoding": "base64"}, "no text encoding"),
        ({"exclude": "tmp-*"}, "takes a list"),
        ({"revive": "room"}, "takes a list"),
        ({"defaults": {"seq": "1"}}, "cannot have the default"),
        ({"dialect": "excel"}, "no dialect"),
        ({"time_format": "dd/MM/yyyy"}, "not a strptime format"),
        *(({"time_format": one}, "not a strptime format") for one in ("%F %H:%M %p", "%Y-%m-%d %H:%M %p", "%Y-%m-%d %I:%M")),
        *(({"time_format": one}, "not a strptime format") for one in ("%d/%M/%Y", "%Y-%m-%d %H:%S", "%d/%m %H:%M")),
        ({"clock_change": "first"}, "write before or after"),
        ({}, "has no manifest and no data files"),
    ],
    ids=str,
)
def test_invalid_options_and_an_empty_directory_are_refused(system, tmp_path, options, cause) -> None:
    with pytest.raises(UsageError, match=cause):
        import_messages(tmp_path, **options)
