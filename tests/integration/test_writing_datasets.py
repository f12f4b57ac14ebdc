"""`write_sessions` on Ray, with tasks that are killed and repeated."""

import random
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from trilogue.client import ConflictingKey, SyncClient, UsageError
from trilogue.cluster import read_sessions, write_sessions

from .conftest import eventually

pytestmark = pytest.mark.part("programs")

ROWS = 1500
"""Per session."""
BODY_BYTES = 60_000
"""Writing such long bodies leaves time to kill the task."""


def rows_of(*sessions: str) -> list[dict[str, Any]]:
    rows = ({"sender": f"s{k % 2}", "id": k, "body": str(k).ljust(BODY_BYTES)} for k in range(ROWS))
    return [row | {"session": name} for row in rows for name in sessions]


def bodies(session: str) -> list[str]:
    with SyncClient() as client:
        return [body.decode().rstrip() for body in client.table(session)["body"].to_pylist()]


def with_killed_tasks(write: Callable[[], dict[str, int]], session: str) -> dict[str, int]:
    """Call `write`, and kill this process's Ray Data tasks once the session has some of its rows."""
    with ThreadPoolExecutor(1) as thread, SyncClient() as client:
        writing = thread.submit(write)
        eventually(lambda: writing.done() or client.heads([session])[session] > 20, "the first rows are stored")
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if (title := " ".join(process.cmdline())).startswith("ray::") and "MapBatches" in title:
                    process.kill()
        return writing.result()


@pytest.mark.long
def test_killed_tasks_and_a_repeated_job_store_each_row_once_and_in_order(system: Any) -> None:
    import ray.data

    rows = rows_of("ordered-1", "ordered-2")
    random.Random(1).shuffle(rows)
    dataset = ray.data.from_items(rows, override_num_blocks=5)
    strategy = dataset.context.shuffle_strategy
    counts = with_killed_tasks(lambda: write_sessions(dataset, key="id", order="id"), "ordered-1")
    assert counts["already_present"] > 20, "no task was repeated"
    assert (counts["stored"] + counts["already_present"], counts["conflicting"]) == (2 * ROWS, 0)
    assert dataset.context.shuffle_strategy == strategy
    again = write_sessions(dataset.repartition(2), key="id")
    assert again == {"stored": 0, "already_present": 2 * ROWS, "conflicting": 0}
    assert bodies("ordered-1") == bodies("ordered-2") == [str(k) for k in range(ROWS)]


def test_a_repeated_job_that_computes_other_bodies_in_another_order_stores_each_row_once(system: Any, tmp_path: Path) -> None:
    import ray.data

    def sample(table: Any) -> Any:
        rows = [row | {"body": f"{row['id']} {uuid.uuid4()}".ljust(BODY_BYTES)} for row in table.to_pylist()]
        attempt = len([*tmp_path.iterdir()])
        (tmp_path / str(attempt)).touch()
        return table.from_pylist(random.Random(attempt).sample(rows, len(rows)))

    dataset = ray.data.from_items(rows_of("sampled"), override_num_blocks=1)
    dataset = dataset.map_batches(sample, batch_size=None, batch_format="pyarrow")
    counts = with_killed_tasks(lambda: write_sessions(dataset, key="id", keep_first=True), "sampled")
    assert counts["already_present"] > 20, "no task was repeated"
    assert counts["stored"] + counts["already_present"] == ROWS
    stored = bodies("sampled")
    assert sorted(int(body.split()[0]) for body in stored) == list(range(ROWS))
    with pytest.raises(ConflictingKey, match=r"1,?500 rows .* of session 'sampled'.*keep_first"):
        write_sessions(dataset, key="id")
    assert bodies("sampled") == stored


def test_sessions_are_copied_with_their_senders_headers_and_order(system: Any) -> None:
    with SyncClient() as client:
        for k in range(12):
            client.send("original", b"\xff%d" % k, sender=f"s{k % 3}", headers={"k": str(k)} if k % 2 else None)
        copies = read_sessions(["original"]).map_batches(
            lambda table: table.set_column(0, "session", [["copy"] * len(table)]), batch_format="pyarrow"
        )
        assert write_sessions(copies, key="seq", order="seq")["stored"] == 12
        original, copy = (client.table(name).select(["sender", "body", "headers"]).to_pylist() for name in ("original", "copy"))
    assert copy == original


@pytest.mark.parametrize("order", [None, "id"])
def test_errors_are_not_wrapped_or_ignored_and_an_empty_dataset_is_no_error(system: Any, order: str | None) -> None:
    import ray.data

    dataset = ray.data.from_items([{"room": "a", "id": 1, "body": "x"}])
    dataset.context.max_errored_blocks = -1
    with pytest.raises(UsageError, match=r"^the dataset has no column 'session' \(found: \['room', 'id', 'body'\]\)"):
        write_sessions(dataset, key="id", order=order, sender="ann")
    assert set(write_sessions(dataset.filter(lambda _: False), key="id", order=order).values()) == {0}
    with pytest.raises(UsageError, match="takes a Ray dataset"):
        write_sessions([], key="id")
    with pytest.raises(UsageError, match="one column"):
        write_sessions(dataset, key=["room", "id"])


@pytest.mark.long
def test_bodies_and_their_order_do_not_depend_on_the_blocks(system: Any) -> None:
    import numpy as np
    import ray.data

    given = [{"type": "join"}, {"type": "pay", "amount": 5}, {"amount": 2.5, "type": "pay"}, "text", np.array([0.5, 1])]

    def write(count: int, blocks: int, **options: Any) -> dict[str, int]:
        rows = ray.data.range(count, override_num_blocks=blocks)
        rows = rows.map(
            lambda row: {"id": row["id"], "at": 2**63 + 255 * row["id"], "session": "mixed", "body": given[row["id"]]}
        )
        return write_sessions(rows, key="id", sender="job", **options)

    with pytest.raises(UsageError, match="nulls='omit'"):
        write(3, 1)
    assert bodies("mixed") == []
    assert write(5, 5, order="at")["stored"] == 5
    assert write(3, 1, nulls="omit")["already_present"] == 3
    assert bodies("mixed") == ['{"type":"join"}', '{"amount":5,"type":"pay"}', '{"amount":2.5,"type":"pay"}', "text", "[0.5,1]"]


@pytest.mark.long
def test_a_column_that_only_a_later_block_has_is_kept(system: Any) -> None:
    import pyarrow as pa
    import ray.data

    row = {"session": "threads", "sender": "ann", "id": 1, "text": "é"}
    dataset = ray.data.from_arrow([pa.Table.from_pylist([one]) for one in (row, row | {"id": 2, "thread": "1.100"})])
    with pytest.raises(UsageError, match="no column 'typo'"):
        write_sessions(dataset, key="id", columns={"body.text": "text", "headers.thread": "typo"})
    assert write_sessions(dataset, key="id", columns={"body.text": "text", "headers.thread": "thread"})["stored"] == 2
    with SyncClient() as client:
        stored = {(one.body.decode(), one.headers.get("thread")) for one in client.history("threads")}
    assert stored == {('{"text":"é"}', None), ('{"text":"é"}', "1.100")}
