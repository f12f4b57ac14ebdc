"""An unknown time inside an imported history is that of a neighbouring message."""

import time
from collections.abc import Iterator

import pytest

from trilogue.client import InvalidImport
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

BASE_S = 1_551_430_800
FUTURE_S = 4_000_000_000


@pytest.fixture
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


def saved(directory, header: str, rows: list[str]):
    (path := directory / "chat.csv").write_text("\n".join([f"session,sender,text,{header}", *rows]))
    return path


def times(system: TestSystem, session: str = "room") -> list[int]:
    return [one.sent_at_us // 10**6 - BASE_S for one in system.client.history(session)]


@pytest.mark.parametrize("step", [1, -1])
def test_gaps_and_empty_times_take_the_time_of_a_neighbour(system, tmp_path, step) -> None:
    given = {1: "", 3: BASE_S + 3, 4: "", 6: BASE_S + 6, 7: FUTURE_S, 9: ""}
    path = saved(tmp_path, "seq,sent_at", [f"room,ann,x,{seq},{at}" for seq, at in given.items()][::step])
    preview = import_messages(path, dry_run=True, time_format="s").preview
    assert [one["sent_at_us"] // 10**6 - BASE_S for one in preview] == [3, 3, 3, 6, FUTURE_S - BASE_S, 6]
    notes = "\n".join(import_messages(path, time_format="s").notes)
    assert times(system) == [3, 3, 3, 3, 3, 6, FUTURE_S - BASE_S, 6, 6]
    assert "or else of the next one (3 rows)" in notes
    assert "time of the import in their place (1 row)" in notes
    assert import_messages(path, time_format="s").already_present == 6


def test_only_a_session_without_any_time_is_dated_by_the_import(system, tmp_path) -> None:
    began_s = int(time.time())
    report = import_messages(saved(tmp_path, "sent_at", [f"room,ann,x,{BASE_S}", "other,ann,x,", "room,ann,x,"]))
    assert times(system) == [0, 0]
    assert times(system, "other")[0] >= began_s - BASE_S
    assert any(note.endswith("get the time of the import: 'other'") for note in report.notes)


def test_a_column_that_gives_the_order_still_gives_the_time(system, tmp_path) -> None:
    path = saved(tmp_path, "sent_at", [f"room,ann,x,{BASE_S + at}" for at in (2, 1, 3)])
    assert [import_messages(path, columns={"order": "sent_at"}).stored for _ in range(2)] == [3, 0]
    assert times(system) == [1, 2, 3]


def test_an_empty_time_does_not_hide_that_times_run_backwards(system, tmp_path) -> None:
    with pytest.raises(InvalidImport, match="line 4: this row is older than the previous one"):
        import_messages(saved(tmp_path, "sent_at", [f"room,ann,x,{at}" for at in (BASE_S + 2, "", BASE_S)]))
