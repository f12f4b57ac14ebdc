"""The files that other programs write are imported with the right values, or are refused with the option that decides."""

import bz2
import itertools
import json
import lzma
import os
import re
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.orc
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport, TrilogueError, UsageError
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

BODIES = ["Grüße", '"To be', 'to be"', '"so"', "a,b;c|d", "a\tb", "two\nlines", "C:\\new", '{"k":"a\\"b"}', "", "\\N", "it's"]
TIME_US = 1_706_693_400_000_000  # 2024-01-31T09:30:00Z
ID = UUID("3f2b8c1e-9d4a-4e6f-8a7b-1c2d3e4f5a6b")
_numbers = itertools.count()


class Importing:
    """Imports files into a new session, whose name replaces each @ in a text."""

    def __init__(self, system: TestSystem, folder: Path) -> None:
        self.client = system.client
        self.session = f"room-{next(_numbers)}"
        self.path = folder / "input"
        self.warnings = ""

    def run(self, text: str | None = None, **options: Any) -> list[Any]:
        def progress(line: str) -> None:
            if line.startswith("warning: ") and not self.client.heads([self.session])[self.session]:
                self.warnings += line

        if text is not None:
            self.path.write_bytes(text.replace("@", self.session).encode())
        self.report = import_messages(self.path, progress=progress, **options)
        return self.client.history(self.session, limit=100_000)

    def bodies(self, text: str | None = None, **options: Any) -> list[str]:
        return [one.body.decode() for one in self.run(text, **options)]

    def table(self, **columns: Any) -> list[Any]:
        pq.write_table(pa.table({"session": [self.session], "sender": ["ann"], "body": ["x"], **columns}), self.path)
        return self.run()


def lines(*records: dict[str, Any]) -> str:
    return "".join(json.dumps({"session": "@", "sender": "ann", "body": "x", **one}) + "\n" for one in records)


@pytest.fixture(scope="module")
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


@pytest.fixture
def importing(system, tmp_path) -> Importing:
    return Importing(system, tmp_path)


def by_duckdb(options: str):
    return lambda table, path: duckdb.connect().register("t", table).execute(f"copy t to '{path}' ({options})")


WRITERS = {
    "pandas csv": lambda table, path: table.to_pandas().to_csv(path),
    "pandas tsv": lambda table, path: table.to_pandas().to_csv(path, sep="\t", index=False),
    "pandas array": lambda table, path: table.to_pandas().to_json(path, orient="records", indent=1, date_format="iso"),
    "pandas table": lambda table, path: table.to_pandas().to_json(path, orient="table"),
    "pandas hive": lambda table, path: table.to_pandas().to_parquet(path, partition_cols=["session"]),
    "polars tsv": lambda table, path: pl.from_arrow(table).write_csv(path, separator="\t"),
    "polars array": lambda table, path: pl.from_arrow(table).write_json(path),
    "polars ipc": lambda table, path: pl.from_arrow(table).write_ipc(path),
    "duckdb pipes": by_duckdb("format csv, delimiter '|'"),
    "duckdb zstd": by_duckdb("format csv, compression zstd"),
    "duckdb hive csv": by_duckdb("format csv, partition_by (session, sender)"),
    "pyarrow orc": lambda table, path: pyarrow.orc.write_table(table, path),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_table_is_imported_the_same_whichever_program_wrote_it(importing, writer) -> None:
    importing.session += "/a b:ü"
    times = pa.array([TIME_US + 1000 * k for k in range(len(BODIES))], pa.timestamp("us", "UTC"))
    table = pa.table({"session": [importing.session] * len(BODIES), "sender": [42] * len(BODIES), "body": BODIES})
    WRITERS[writer](table.append_column("sent_at", times), importing.path)
    found = [(one.sender, one.body.decode(), one.sent_at_us) for one in importing.run()]
    assert found == [("42", body, TIME_US + 1000 * k) for k, body in enumerate(BODIES)]


TSV = "session\tsender\tbody\n"


def tsv(*bodies: str) -> str:
    return TSV + "".join(f"@\tann\t{body}\n" for body in bodies)


@pytest.mark.parametrize(
    ("text", "bodies"),
    [
        (tsv('"so"', 'say "hi"'), ['"so"', 'say "hi"']),
        (tsv('"so" he said').replace("\t", "|"), ['"so" he said']),
        (tsv('"say ""hi"""', '"so, yes"'), ['say "hi"', "so, yes"]),
        (tsv('"two\nlines"'), ["two\nlines"]),
        (tsv("C:\\Users\\new", "dir\\"), ["C:\\Users\\new", "dir\\"]),
        (tsv("two\\\nlines", "a\\\tb") + "\\.", ["two\nlines", "a\tb"]),
        (tsv('"say \\"hi\\""'), ['say "hi"']),
        ('session,sender,body\n@,a,"say \\"hi\\",\nC:\\\\"\n@,a,C:\\\\new\n', ['say "hi",\nC:\\', "C:\\\\new"]),
        ('session,sender,body\n@,a,"a,C:\\"\n@,a,"\\\\"\n', ["a,C:\\", "\\\\"]),
    ],
    ids=itertools.count(),
)
def test_delimited_text_with_one_reading_needs_no_dialect(importing, text, bodies) -> None:
    assert (importing.bodies(text), importing.warnings) == (bodies, "")


@pytest.mark.parametrize(
    ("text", "readings"),
    [
        (tsv('"To be', 'to be"'), {"plain": ['"To be', 'to be"'], "csv": ["To be\n@\tann\tto be"]}),
        (tsv("x", '"so, yes"'), {"plain": ["x", '"so, yes"'], "csv": ["x", "so, yes"]}),
        (tsv("C:\\new"), {"postgres": ["C:\new"], "plain": ["C:\\new"]}),
        (tsv("a\\nb\\tc", "C:\\\\new", "\\N", 'a "b"'), {"postgres": ["a\nb\tc", "C:\\new", "-", 'a "b"']}),
        ('session,sender,body\n@,a,"To be\n\n@,b,to be"\n', {"plain": ['"To be', 'to be"'], "csv": ["To be\n\n@,b,to be"]}),
        ('session,sender,body\n@,a,"C:\\\\"\n', {"spark": ["C:\\"], "csv": ["C:\\\\"]}),
    ],
    ids=itertools.count(),
)
def test_delimited_text_with_two_readings_needs_its_dialect(importing, text, readings) -> None:
    for dialect, bodies in readings.items():
        importing.session += dialect
        with pytest.raises(InvalidImport, match=rf"line \d: .*--dialect {dialect}"):
            importing.run(text)
        found = importing.bodies(text, dialect=dialect, defaults={"body": "-"})
        assert found == [body.replace("@", importing.session) for body in bodies]


def test_the_backslashes_of_a_spark_part_are_in_doubt(importing) -> None:
    importing.path.mkdir()
    (importing.path / f"part-00000-{ID}-c000.csv").write_text(f'session,sender,body\n{importing.session},a,"x,C:\\\\new"\n')
    with pytest.raises(InvalidImport, match="--dialect spark"):
        importing.run()


@pytest.mark.parametrize(
    "spelling",
    [
        "20240131093000", "202401310930", "20240131093000000", "20240131093000.0", "20240131T093000Z", "1.7066934e+18",
        "1706693400.000000", "2024-01-31 09:30:00+00", "2024-01-31 15:00:00 +0530", "2024-01-31 09:30:00.000000 UTC",
        "2024-01-31t09:30:00z", "2024-01-31 10:30:00 +0100 CET", "2024-01-31T10:30+01:00[Europe/Paris]", "2024/01/31 9:30",
        "2024-01-31 04:30:00 America/New_York", "2024-01-31 01:30:00 PST", "Wed, 31 Jan 2024 09:30:00 GMT", "31.01.2024 09:30",
        "Wed Jan 31 09:30:00 +0000 2024", "Wed Jan 31 09:30:00 2024", "Wed Jan 31 09:30:00 UTC 2024", "1/31/2024 9:30:00 AM",
        "Wed Jan 31 2024 10:30:00 GMT+0100 (Central European Standard Time)", "January 31st, 2024 at 12:30 PM GMT+3",
        "31-Jan-2024 09:30", "Jan 31, 2024, 12:30\u202fAM -09:00", "20240131093000Z", "20240131103000+0100",
        "2024-01-31 09:30:00.000000 PM +12:00", "2024-01-31 10:30:00.000000 Europe/Vaduz", "31JAN2024:09:30:00",
    ],
)  # fmt: skip
def test_the_usual_spellings_of_a_time_are_read(importing, spelling) -> None:
    assert [one.sent_at_us for one in importing.run(lines({"sent_at": spelling}), time_zone="UTC")] == [TIME_US]


@pytest.mark.parametrize(
    ("spelling", "cause"),
    [
        ("01/02/2024 09:30", "the day or the month may be first"),
        ("04/05/2023 9:30 PM", "such as '%d/%m/%Y %I:%M %p' or '%m/%d/%Y %I:%M %p'"),
        ("31/01/24 09:30:15 +0100", "its year is unclear.* '%d/%m/%y %H:%M:%S %z'"),
        *((one, "it has no time zone.* --time-zone") for one in ("2024-01-31 09:30", "31 Jan 2024", "20240131093000")),
        *((one, "give its unit") for one in ("240131093000", "20240131", "45322.4", "4000000000", "0", 0)),
        *((one, "write an ISO 8601 time") for one in ("Jan 2024 09:30Z", "01/2024 09:30Z", "31 Jan 2024 9 PM", "2024/31/01")),
        ("2024-01-31+01:00", "a time of day or the offset"),
        ("2024-01-31 09:30 IST", "'IST' is unknown or has several meanings"),
        ("2024-07-31 09:30 CET", r"CET may mean \+01:00, or the \+02:00 .* --time-zone .* '%Y-%m-%d %H:%M CET'"),
        ({"$date": {"$numberLong": "1706693400000"}}, r"--column 'sent_at=sent_at\.\$date\.\$numberLong'"),
        ("1.70669E+12", "a spreadsheet has rounded it"),
        ("09:30", "write an ISO 8601 time"),
        ("2024-02-31 09:30 UTC", "write an ISO 8601 time"),
        ("1e99", "give its unit"),
    ],
)
def test_an_unclear_time_is_refused(importing, spelling, cause) -> None:
    with pytest.raises(InvalidImport, match=cause):
        importing.run(lines({"sent_at": spelling}))


@pytest.mark.parametrize(
    ("time", "time_format", "time_us"),
    [
        (2401311030, "%y%m%d%H%M", TIME_US),
        ("01/31/2024 10:30 PM", "%m/%d/%Y %I:%M %p", TIME_US + 12 * 3_600_000_000),
        ("31/01/2024 04:30 EST", "%d/%m/%Y %H:%M %Z", TIME_US),
        ("31/01/2024 09:30UTC", "%d/%m/%Y %H:%M%Z", TIME_US),
        ("31/01/2024 15:00 IST", "%d/%m/%Y %H:%M IST", TIME_US + 4.5 * 3_600_000_000),
        ("2024-07-31 11:30 CET", "%Y-%m-%d %H:%M CET", TIME_US + 182 * 86_400_000_000),
        (86_400_000, "ms", 86_400_000_000),
        (0, "ms", 0),
    ],
)
def test_a_time_format_decides_an_unclear_time(importing, time, time_format, time_us) -> None:
    found = importing.run(lines({"sent_at": time}), time_format=time_format, time_zone="Europe/Paris")
    assert [one.sent_at_us for one in found] == [time_us]


def test_the_rows_of_an_input_must_agree_on_day_and_month(importing) -> None:
    with pytest.raises(InvalidImport, match=r"line 2: .* it begins with the month, but an earlier date does not"):
        importing.run(lines({"sent_at": "01.12.2024"}, {"sent_at": "01.13.2024"}), time_zone="UTC")


def test_dates_with_dots_are_refused_unless_one_of_them_shows_that_the_day_is_first(importing) -> None:
    unclear = {"sent_at": "01.02.2024 09:30"}, {"sent_at": "03.02.2024 09:30"}
    with pytest.raises(InvalidImport, match=r"'01.02.2024 09:30', the day or the month.*'%d.%m.%Y %H:%M' or '%m.%d.%Y %H:%M'"):
        importing.run(lines(*unclear), time_zone="UTC")
    found = importing.run(lines(*unclear, {"sent_at": "13.02.2024 09:30"}), time_zone="UTC")
    assert [one.sent_at_us // 10**6 for one in found] == [1_706_779_800, 1_706_952_600, 1_707_816_600]


@pytest.mark.parametrize(
    ("time", "zone", "later_hours"),
    [
        ("2024-01-31 10:30", "Europe/Paris", 0),
        ("2024-07-31 11:30", "Europe/Paris", 182 * 24),
        ("202401310630", "-03:00", 0),
        ("2024-01-31T09:30Z", "Asia/Tokyo", 0),
        (TIME_US // 1000, "Asia/Tokyo", 0),
    ],
)
def test_a_time_zone_applies_only_to_times_without_one(importing, time, zone, later_hours) -> None:
    [found] = importing.run(lines({"sent_at": time}), time_zone=zone)
    assert found.sent_at_us == TIME_US + later_hours * 3_600_000_000
    assert not any("zone" in note for note in importing.report.notes)


@pytest.mark.parametrize(("zone", "earlier_us"), [(None, 3_600_000_000), ("UTC", 0)])
def test_a_time_zone_applies_to_a_typed_column_without_one(importing, zone, earlier_us) -> None:
    times = pa.array([TIME_US], pa.timestamp("us", zone))
    pq.write_table(pa.table({"session": [importing.session], "sender": ["a"], "body": ["x"], "sent_at": times}), importing.path)
    assert [one.sent_at_us for one in importing.run(time_zone="Europe/Paris")] == [TIME_US - earlier_us]


@pytest.mark.parametrize(
    ("time", "options"),
    [("2024-07-31 11:30:00", {"time_zone": "CET"}), ("31/07/2024 11:30 EST", {"time_format": "%d/%m/%Y %H:%M %Z"})],
)
def test_an_abbreviation_is_refused_out_of_its_season_wherever_it_is_given(importing, time, options) -> None:
    with pytest.raises(InvalidImport, match=r"may mean .* --time-zone"):
        importing.run(lines({"sent_at": time}), **options)
    assert len(importing.run(lines({"sent_at": time.replace("07", "01")}), **options)) == 1


def test_an_unclear_zone_is_refused(importing) -> None:
    for zone in "IST", "", "Europe/Atlantis":
        with pytest.raises(UsageError, match="is not a time zone"):
            importing.run(lines({}), time_zone=zone)


@pytest.mark.parametrize(("choice", "minutes"), [("before", [55, 5]), ("after", [115, 65])])
def test_a_repeated_hour_needs_a_choice_and_says_nothing_about_the_order(importing, choice, minutes) -> None:
    text = lines({"sent_at": "2024-10-27 02:55"}, {"sent_at": "2024-10-27 02:05"})
    with pytest.raises(InvalidImport, match="--clock-change before or"):
        importing.run(text, time_zone="Europe/Paris")
    midnight_s = datetime(2024, 10, 27, tzinfo=UTC).timestamp()
    found = importing.run(text, time_zone="Europe/Paris", clock_change=choice)
    assert [(one.sent_at_us / 1e6 - midnight_s) / 60 for one in found] == minutes


def dated(days: list[int]) -> str:
    return lines(*({"body": k, "sent_at": f"2024-01-0{day}T00:00Z"} for k, day in enumerate(days)))


BY_TIME = {"columns": {"order": "sent_at"}}


@pytest.mark.parametrize(
    ("days", "advised", "options", "bodies"),
    [
        ([3, 2, 2, 1], ["--reverse"], {"reverse": True}, "3210"),
        ([3, 2, 2, 1], ["--reverse"], {"columns": {"order": ""}}, "0123"),
        ([3, 2, 1], ["--reverse"], BY_TIME, "210"),
        ([1, 3, 2, 2], ["--column order=sent_at", "--column order="], BY_TIME, "0231"),
        ([5, 4, 4, 1, 2], ["--reverse", "--column order=sent_at", "--column order="], BY_TIME | {"reverse": True}, "34210"),
    ],
)
def test_times_that_run_backwards_need_a_choice_of_order(importing, days, advised, options, bodies) -> None:
    with pytest.raises(InvalidImport, match="older than") as error:
        importing.run(dated(days))
    assert re.findall(r"--reverse|--column \S+", str(error.value)) == advised
    assert "".join(importing.bodies(dated(days), **options)) == bodies


@pytest.mark.parametrize(
    ("text", "reverse", "fix"),
    [
        (dated([3, 2, 2, 1]), False, "add --reverse"),
        (dated([5, 4, 4, 1, 2]), False, "add --reverse"),
        (dated([2, 2]) + dated([3, 1]).replace("@", "@-other"), False, "add --reverse"),
        (dated([1, 2, 2, 3]), True, "remove --reverse"),
        (dated([2, 1, 1]) + dated([1, 2, 2, 3, 4]).replace("@", "@-other"), False, "import those separately"),
    ],
    ids=itertools.count(),
)
def test_sorting_never_stores_simultaneous_messages_backwards(importing, text, reverse, fix) -> None:
    with pytest.raises(InvalidImport, match=f"would store them backwards: .*{fix}"):
        importing.run(text, reverse=reverse, **BY_TIME)


@pytest.mark.parametrize("options", [{}, BY_TIME])
def test_sessions_with_a_single_time_need_a_choice_if_the_newest_session_comes_first(importing, options) -> None:
    text = dated([2, 2]) + dated([1, 1]).replace("@", "@-other")
    with pytest.raises(InvalidImport, match=r"times run backwards: add --reverse .* --column order="):
        importing.run(text, **options)
    assert importing.bodies(text, reverse=True, **options) == ["1", "0"]


def test_sorting_by_time_is_not_advised_across_a_change_of_the_clocks(importing) -> None:
    text = lines(*({"sent_at": f"2024-10-27 {clock}"} for clock in ("01:10", "01:05", "02:55", "02:05", "03:10")))
    with pytest.raises(InvalidImport, match="--column order=NAME to sort the rows by an id"):
        importing.run(text, time_zone="Europe/Paris", clock_change="before")


@pytest.mark.parametrize("columns", [{"order": "sent_at"}, {"order": "at", "sent_at": "at"}], ids=str)
@pytest.mark.parametrize(
    ("times", "time_format"),
    [
        (["010220241030", "310120241030"], "%d%m%Y%H%M"),
        ([1_700_000_001, 1_700_000_000_000], None),
        ([1_700_000_000_000_000_002, 1_700_000_000_000_000_001], None),
    ],
    ids=str,
)
def test_the_column_of_the_time_sorts_as_a_time(importing, columns, times, time_format) -> None:
    text = lines(*({"body": k, columns["order"]: time} for k, time in enumerate(times)))
    assert importing.bodies(text, columns=columns, time_format=time_format, time_zone="UTC") == ["1", "0"]


@pytest.mark.parametrize(("own", "other"), [([50, 10, 30], [20, 40]), ([5, 3, 4], [1, 2])])
def test_a_seq_that_may_count_across_sessions_needs_a_choice(importing, own, other) -> None:
    text = lines(*({"at": seq, "body": seq} for seq in own), *({"at": seq, "session": "@-other"} for seq in other))
    with pytest.raises(InvalidImport, match=r"--column seq= --column order=at; .* --column seq=\./at"):
        importing.run(text, columns={"seq": "at"})
    importing.run(text, columns={"seq": "./at"}, dry_run=True)
    assert {one["seq"] for one in importing.report.preview} == {*own, *other}
    found = importing.run(text, columns={"seq": "", "order": "at"})
    assert [(one.seq, int(one.body)) for one in found] == [*enumerate(sorted(own), 1)]


def test_seqs_that_would_need_a_flood_of_fillers_are_stored_only_on_request(importing) -> None:
    text = lines({"seq": 1}, {"seq": 1500})
    with pytest.raises(InvalidImport, match="1,498 seqs are missing between 2 rows"):
        importing.run(text)
    assert len(importing.run(text, columns={"seq": "seq"})) == 1500


@pytest.mark.parametrize(
    ("column", "name"),
    [
        (pa.array([ID.bytes], pa.uuid()), str(ID)),
        (pa.array([ID.bytes], pa.binary(16)), str(ID)),
        ([b"sixteen-letters!"], "sixteen-letters!"),
        ([Decimal("12345678901234567890.00")], "12345678901234567890"),
        ([42.0], "42"),
        (["42.0"], "42.0"),
    ],
    ids=str,
)
def test_ids_and_seqs_may_have_other_types(importing, column, name) -> None:
    assert [(one.seq, one.sender) for one in importing.table(sender=column, seq=[Decimal("1.00")])] == [(1, name)]


@pytest.mark.parametrize(("dialect", "sender"), [("pandas", "42"), ("csv", "42.0")])
def test_ids_in_csv_that_are_all_whole_floats_need_a_choice(importing, dialect, sender) -> None:
    with pytest.raises(InvalidImport, match=f"--dialect {dialect}"):
        importing.run("session,sender,body\n@,42.0,x\n")
    assert [one.sender for one in importing.run(dialect=dialect)] == [sender]


def test_ids_in_csv_keep_their_text_unless_all_are_whole_floats(importing) -> None:
    assert [one.sender for one in importing.run("session,sender,body\n@,1.0,x\n@,1.1,x\n")] == ["1.0", "1.1"]


@pytest.mark.parametrize(
    "headers",
    [
        {"a": "x y", "b": 1, "c": None},
        [["a", "x y"], ["b", "1"]],
        ["a", "x y", "b", "1", "c", None],
        [{"key": "a", "value": "x y"}, {"key": "b", "value": "1"}],
        [{"Name": "a", "Value": "x y"}, {"Name": "b", "Value": "1"}],
        "[('a', 'x y'), ('b', '1')]",
        "{a='x y', b=1}",
        "{'a': x y, 'b': 1, 'c': NULL}",
    ],
    ids=str,
)
def test_headers_may_have_other_shapes(importing, headers) -> None:
    assert [one.headers for one in importing.run(lines({"headers": headers}))] == [{"a": "x y", "b": "1"}]


@pytest.mark.parametrize(
    "column",
    [[{"a": "x", "b": None}], [[{"key": "a", "value": b"x"}]], pa.array([[("a", b"x")]], pa.map_(pa.string(), pa.binary()))],
    ids=range(3),
)
def test_typed_headers_are_read(importing, column) -> None:
    assert [one.headers for one in importing.table(headers=column)] == [{"a": "x"}]


def test_rows_may_lack_an_optional_field_but_some_row_must_have_a_named_one(importing) -> None:
    text = lines({}, {"meta": {"k": "v"}})
    with pytest.raises(InvalidImport, match="no column 'mtea'"):
        importing.run(text, columns={"headers": "mtea"})
    assert [one.headers for one in importing.run(text, columns={"headers": "meta"})] == [{}, {"k": "v"}]


@pytest.mark.parametrize("row", ['{"room": "r", "sender": "a", "body": "x"}\n', "room,sender,body\n"])
def test_a_wrong_column_is_reported_before_the_input_ends(importing, row) -> None:
    def write() -> None:
        with open(importing.path, "w") as pipe:
            pipe.write(row * 1000)
            pipe.flush()
            ended.append(reported.wait(60))

    os.mkfifo(importing.path)
    reported, ended = threading.Event(), list[bool]()
    (writer := threading.Thread(target=write)).start()
    with pytest.raises(InvalidImport, match="no column 'session'"):
        importing.run()
    reported.set()
    writer.join()
    assert ended == [True]


@pytest.mark.parametrize("padding", [0, 5_000_000])
@pytest.mark.parametrize("indent", [None, 1])
def test_the_export_of_a_chat_service_needs_no_reshaping(importing, indent, padding) -> None:
    """With the padding, the document is too large to be parsed at once."""
    messages = [{"author": {"name": "ann"}, "content": {"parts": [[1.5], "b"]}, "x": "." * padding}, {"x": "." * padding}]
    document = {"channel": {"name": "@"}, "members": [{"name": "ann"}], "posts": messages, "count": 2}
    columns = {"session": "channel.name", "sender": "author.name", "body": "content.parts.0"}
    text = json.dumps(document, indent=indent).replace("1.5", "1.50")
    found = importing.run(text, columns=columns, defaults={"sender": "system", "body": ""})
    assert [(one.sender, b"".join(one.body.split())) for one in found] == [("ann", b"[1.50]"), ("system", b"")]


def test_a_long_array_on_one_line_is_read_whole(importing) -> None:
    bodies = [f"{k}" + '\\"ü' * (k % 700) for k in range(2000)]
    text = json.dumps([{"user": 1.0, "text": body} for body in bodies])
    assert importing.bodies(text, columns={"sender": "user"}, defaults={"session": importing.session}) == bodies


def test_a_nested_column_of_a_table_is_a_field(importing) -> None:
    meta = {"user": {"id": 7}, "at": datetime(2024, 1, 31, 9, 30, tzinfo=UTC)}
    pq.write_table(pa.table({"session": [importing.session], "meta": [meta], "body": ["x"]}), importing.path)
    with pytest.raises(InvalidImport, match=r"has no field 'user\.name'"):
        importing.run(columns={"sender": "meta.user.name"})
    found = importing.run(columns={"sender": "meta.user.id", "sent_at": "meta.at"})
    assert [(one.sender, one.sent_at_us) for one in found] == [("7", TIME_US)]


def test_the_parts_of_a_folder_are_read_in_order(importing) -> None:
    folder = importing.path / f"session={importing.session}" / "sender=__HIVE_DEFAULT_PARTITION__"
    folder.mkdir(parents=True)
    pq.write_table(pa.table({"body": ["a"]}), folder / "part-2.parquet")
    (folder / "part-10.json.bz2").write_bytes(bz2.compress(b'{"body": "b"}'))
    (folder / "part-11.csv.xz").write_bytes(lzma.compress(b"body\nc\n"))
    (folder / "part-12.json").touch()
    (folder / ".part-2.parquet.crc").write_bytes(b"crc\0")
    (importing.path / "_SUCCESS").touch()
    assert (importing.bodies(defaults={"sender": "ann"}), importing.report.notes) == (["a", "b", "c"], ())
    (folder / "part-13.json").write_text('{"body": "d"}\n{')
    with pytest.raises(InvalidImport, match=r"part-13\.json, line 2"):
        importing.run(defaults={"sender": "ann"})


@pytest.mark.parametrize(("name", "cause"), [("part-2.json", "a link without a target"), ("_temporary/0", "not finished")])
def test_an_incomplete_folder_is_refused(importing, name, cause) -> None:
    (importing.path / "_temporary").mkdir(parents=True)
    (importing.path / "part-1.json").write_text(lines({}))
    (importing.path / name).symlink_to("missing")
    with pytest.raises(InvalidImport, match=f"{name}: .*{cause}"):
        importing.run()


def test_a_table_whose_files_include_deleted_rows_is_refused(importing) -> None:
    (importing.path / "_delta_log").mkdir(parents=True)
    (importing.path / "_delta_log" / "0.json").touch()
    with pytest.raises(InvalidImport, match="Delta"):
        importing.run()


REWRITERS = {
    "pandas parquet": lambda source, path: pd.read_parquet(source).to_parquet(path),
    "pandas csv": lambda source, path: pd.read_parquet(source).to_csv(path),
    "polars parquet": lambda source, path: pl.read_parquet(source).write_parquet(path),
    **{
        f"duckdb {kind}": lambda source, path, kind=kind: duckdb.execute(f"copy (from '{source}') to '{path}' (format {kind})")
        for kind in ("parquet", "csv", "json")
    },
}


@pytest.mark.parametrize("has_text", [False, True])
@pytest.mark.parametrize("rewriter", REWRITERS)
def test_an_export_is_imported_after_another_program_has_rewritten_it(importing, tmp_path, rewriter, has_text) -> None:
    bodies = ["Grüße 'a' \"b\" \\x41\n".encode(), b"\xff\x00", b"plain", b"b'x'"]
    for k, body in enumerate(bodies):
        importing.client.send(f"{importing.session}-old", body, headers={"a b": "it's, {x=y}", "k": ""} if k % 2 else None)
    table = importing.client.table(f"{importing.session}-old")
    table = table.set_column(0, "session", pa.array([importing.session] * len(bodies)))
    if has_text and "text" not in table.column_names:
        table = table.append_column("text", pa.array([None if b"\xff" in body else body.decode() for body in bodies]))
    pq.write_table(table, tmp_path / "export.parquet")
    REWRITERS[rewriter](tmp_path / "export.parquet", importing.path)
    old = importing.client.history(f"{importing.session}-old")
    if not has_text and not rewriter.endswith("parquet"):
        with pytest.raises(InvalidImport, match=r"may be text, or bytes .* write Parquet"):
            importing.run()
        return
    assert [(one.body, one.headers, one.sent_at_us) for one in importing.run()] == [
        (one.body, one.headers, one.sent_at_us) for one in old
    ]


@pytest.mark.parametrize(
    ("row", "options", "body"),
    [
        ("body,text\n@,a,1,7,x,y", {"columns": {"body": "text"}}, b"y"),
        ("body,text\n@,a,1,7,x,y", {"columns": {"body": "body"}}, b"x"),
        ("body,text\n@,a,1,7,,", {"defaults": {"body": ""}}, b""),
    ],
)
def test_a_rewritten_export_with_two_readings_needs_a_choice(importing, row, options, body) -> None:
    with pytest.raises(InvalidImport, match=r"--(column|default) body="):
        importing.run(f"session,sender,seq,stored_at_us,{row}")
    assert [one.body for one in importing.run(**options)] == [body]


def test_a_dry_run_shows_the_first_rows_and_stores_nothing(importing) -> None:
    text = lines({"sent_at": "2024-01-31T09:30Z", "headers": {"k": "v"}}, *[{"body": None, "body_base64": "/w=="}] * 20)
    assert importing.run(text, dry_run=True) == []
    report, same = importing.report, {"session": importing.session, "sender": "ann"}
    assert (report.messages, report.stored, len(report.preview)) == (21, 0, 10)
    assert report.preview[:2] == (
        {**same, "seq": 1, "sent_at_us": TIME_US, "headers": {"k": "v"}, "text": "x"},
        {**same, "seq": 2, "sent_at_us": TIME_US, "body_base64": "/w=="},
    )


def test_a_url_may_name_a_file(importing) -> None:
    importing.path.write_text(lines({"session": importing.session}))
    assert import_messages(importing.path.as_uri()).stored == 1


@pytest.mark.parametrize(
    "url",
    [
        "nope://AKIAEXAMPLE:secret/secret+key@bucket/x",
        "nope://bucket/x?X-Amz-Signature=secretsecret&region=eu",
        "file://user:secret%2Fsecret@/missing",
        "file://FOLDER?token=secretsecret",
        "file://FOLDER/input?token=secretsecret",
    ],
)
def test_no_error_shows_a_secret_of_the_url(importing, tmp_path, url) -> None:
    importing.path.write_text("no,header\n")
    with pytest.raises((TrilogueError, OSError), match=r"\*\*\*") as error:
        import_messages(url.replace("FOLDER", str(tmp_path)))
    assert "secret" not in str(error.value).replace(str(tmp_path), "")
