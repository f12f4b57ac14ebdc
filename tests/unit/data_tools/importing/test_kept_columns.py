"""An import keeps further columns as headers, or as members of a JSON body."""

from collections.abc import Iterator
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.client import ImportConflict, InvalidImport, UsageError
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

DEFAULTS = {"session": "room", "sender": "ann"}
ROWS = [
    '{"text": "3.10", "ts": 1614589260.000100, "id": 12345678901234567890123, "more": {"é": [1.10, null]}, "n": 1}',
    '{"text": "ü", "ts": 1614589261.000200, "id": null}',
]


@pytest.fixture
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


def stored(system: TestSystem) -> list[tuple[str, dict[str, str]]]:
    return [(one.body.decode(), dict(one.headers)) for one in system.client.history("room")]


@pytest.mark.parametrize("form", ["{}\n{}\n", "[{},\n{}]", '{{"id": 7, "messages": [{}, {}]}}'])
def test_json_values_keep_their_text_and_are_stored_once(system, tmp_path, form) -> None:
    (path := tmp_path / "rows.json").write_text(form.format(*ROWS))
    columns = {"sent_at": "ts", "headers.thread": "ts", "headers.id": "id", "headers.first": "more.é.0"}
    columns |= {"body.text": "text", "body.id": "id", "body.More": "more"}
    reports = [import_messages(path, columns=columns, defaults=DEFAULTS) for _ in range(2)]
    assert [one.stored for one in reports] == [2, 0]
    assert "the column 'n' is not imported" in reports[0].notes
    assert ("the member 'id' of the outer object is not imported" in reports[0].notes) == ("messages" in form)
    assert stored(system) == [
        (
            '{"text":"3.10","id":12345678901234567890123,"More":{"é": [1.10, null]}}',
            {"thread": "1614589260.000100", "id": "12345678901234567890123", "first": "1.10"},
        ),
        ('{"text":"ü","id":null}', {"thread": "1614589261.000200"}),
    ]
    assert system.client.history("room")[0].sent_at_us == 1614589260_000100
    with pytest.raises(ImportConflict):
        import_messages(path, columns=columns | {"headers.n": "n"}, defaults=DEFAULTS)


def test_only_some_files_of_a_folder_have_a_column(system, tmp_path) -> None:
    (tmp_path / "a.csv").write_text("text,thread\nx,1614589260.000100\ny,\n")
    (tmp_path / "b.jsonl").write_text('{"text": "z", "headers": {"size": 1.50}, "type": "join"}\n')
    import_messages(tmp_path, columns={"headers.thread": "thread", "headers.type": "type"}, defaults=DEFAULTS)
    assert stored(system) == [("x", {"thread": "1614589260.000100"}), ("y", {}), ("z", {"size": "1.50", "type": "join"})]


def test_typed_values_keep_their_digits(system, tmp_path) -> None:
    at = pa.array([1614589260_000000001, None], pa.timestamp("ns", "UTC"))
    table = {"at": at, "id": [2**63 - 1, None], "thread": [Decimal("1614589260.000100"), None], "tags": [["é"], []]}
    pq.write_table(pa.table(table), path := tmp_path / "rows.parquet")
    columns = {"sent_at": "at", "headers.at": "at", "headers.thread": "thread", "body.id": "id", "body.tags": "tags"}
    import_messages(path, columns=columns, defaults=DEFAULTS)
    headers = {"at": "2021-03-01T09:01:00.000000001+00:00", "thread": "1614589260.000100"}
    assert stored(system) == [('{"id":9223372036854775807,"tags":["é"]}', headers), ('{"id":null,"tags":[]}', {})]


@pytest.mark.parametrize(
    ("columns", "error", "text"),
    [
        ({"thread": "ts"}, UsageError, "headers.thread"),
        ({"headers.": "ts"}, UsageError, "give a name and a column"),
        ({"body.ts": ""}, UsageError, "give a name and a column"),
        ({"body.ts": "ts", "body": "text"}, UsageError, "body.text"),
        ({"headers.thread": "typo"}, InvalidImport, "no column 'typo'"),
        ({"body.thread": "ts.typo"}, InvalidImport, "no column 'ts.typo'"),
        ({"headers.long": "long"}, InvalidImport, "line 2: .*8192 at most"),
    ],
)
def test_a_mistake_stores_nothing(system, tmp_path, columns, error, text) -> None:
    (path := tmp_path / "rows.jsonl").write_text(f'{ROWS[0]}\n{{"text": "", "long": "{"x" * 9000}"}}\n')
    with pytest.raises(error, match=text):
        import_messages(path, columns=columns, defaults=DEFAULTS)
    assert stored(system) == []
