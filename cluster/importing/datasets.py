"""`write_sessions`: stores the rows of a Ray dataset as messages, each once, although Ray repeats tasks.

1. Each row is sent under an idempotency key from its own data (``block_writer``). A position would not do: a repeated task may
   get other rows, or the same rows in another order.
2. With `order`, a shuffle first brings all rows of a session into one table.
3. A task returns its error instead of raising it. Ray would wrap it, and may be configured to ignore it.

This module imports Ray only when it is called.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa

from trilogue.actors.protocol.errors import ConflictingKey, TrilogueError, UsageError, counted
from trilogue.actors.protocol.ids import check_sender
from trilogue.client.client import Client
from trilogue.client.connection.discovery import DiscoveredSystem, find
from trilogue.cluster.export.datasets import need_ray_data
from trilogue.cluster.importing.block_writer import Fields, Kept, Written, write_table
from trilogue.cluster.importing.findings import short
from trilogue.cluster.importing.kept import kept_among
from trilogue.cluster.importing.requests import OUTAGE_S_MAX
from trilogue.cluster.importing.values import name_of
from trilogue.cluster.terminal import run

if TYPE_CHECKING:
    import ray.data

BUCKETS: Final = 256
"""The number of tables into which an ordered dataset is shuffled. A table for each session would need a client for each."""
BUCKET: Final = "_trilogue_bucket"


def write_sessions(
    dataset: ray.data.Dataset,
    *,
    key: str,
    order: str | None = None,
    sender: str | None = None,
    keep_first: bool = False,
    columns: Mapping[str, str] | None = None,
) -> dict[str, int]:
    """Execute a Ray dataset, and store each row as a message exactly once, even if Ray repeats tasks. The call blocks.

    The rows need the columns `session`, `sender` and `body`, and may have `headers`. A body that is neither bytes nor text is
    stored as JSON. The messages are appended to their sessions. This function finds the system as a client does.

    A row's key is its message's idempotency key. For 24 hours, the session stores no second message with that key, so the whole
    call may be repeated within that time. Every execution of the dataset must give a row the same session and key. The call is
    not atomic: after an error, some rows are stored, and a repeat stores the others.

    Args:
        dataset: The rows.
        key: The column that identifies a row within its session. Its values are text, integers or UUIDs.
        order: The column by which each session's messages are ordered, and then by their keys. This costs a shuffle. Without
            it, only the rows of one block keep their order.
        sender: The sender of the rows that have none.
        keep_first: Accept that a key is already stored with another body, as when a repeated task samples from a model again.
            The stored body stays.
        columns: Further columns to keep, as in ``{"headers.thread": "thread_ts"}``. The field ``"headers.NAME"`` makes a
            header, and ``"body.NAME"`` a member of a JSON body. The dataset is then computed before anything is stored.

    Returns:
        The numbers of rows that were `stored`, `already_present` and `conflicting`. Their sum is the dataset's size. Rows that
            a killed task had stored count as already present.

    Raises `ConflictingKey` after all other rows are stored, if a key has another body and `keep_first` is false. Raises
    `UsageError` for a bad row or under `ray://`, `Unavailable` after an outage of two minutes, and the errors of `Client.send`.
    """
    need_ray_data()
    import ray.cloudpickle
    import ray.data

    from trilogue.cluster.export.datasource import refuse_ray_client

    refuse_ray_client("call write_sessions")
    if not isinstance(dataset, ray.data.Dataset):
        raise UsageError(f"write_sessions takes a Ray dataset, not a {type(dataset).__name__}: use `ray.data.from_items`")
    for name, column in (("key", key), ("order", key if order is None else order)):
        if not isinstance(column, str) or not column:
            raise UsageError(f"{name}={column!r}: give the name of one column")
    fields = Fields(key, order, None if sender is None else check_sender(sender))
    kept = _kept_in(columns or {})
    found = run(find(None, None))
    more = (kept,) if kept else ()  # A worker of an earlier release takes no such argument.
    if kept:
        dataset = dataset.materialize()
        _check_present(dataset, kept)

    def write_sessions_block(table: pa.Table) -> pa.Table:
        outcome = ray.cloudpickle.dumps(write_in_task(table, found, fields, *more))  # type: ignore[no-untyped-call]
        return pa.table({"outcome": [outcome]})

    total = Written()
    for row in _applied(write_sessions_block, dataset, fields, *more).iter_rows():
        if isinstance(written := ray.cloudpickle.loads(row["outcome"]), TrilogueError):
            raise written
        total.counts.update(written.counts)
        total.conflict = total.conflict or written.conflict
    if total.conflict and not keep_first:
        raise ConflictingKey(
            f"{counted(total.counts['conflicting'], 'row')} had a key that is stored with another body, such as "
            f"{total.conflict}; all other rows are stored. Make the keys unique, or pass keep_first=True if a body may vary"
        )
    return dict(total.counts)


def _kept_in(columns: Mapping[str, str]) -> Kept:
    if not isinstance(columns, Mapping) or len(kept_among(columns)) < len(columns):
        raise UsageError(f"columns={short(columns)}: map headers.NAME or body.NAME to a column, and rename other columns")
    return (*columns.items(),)


def _check_present(dataset: Any, kept: Kept) -> None:
    """Raise `UsageError` if no block has a kept column. The dataset's schema may be only that of its first block."""

    def names_of_block(table: pa.Table) -> pa.Table:
        return pa.table({"name": pa.array(table.column_names, pa.string())})

    found = {row["name"] for row in dataset.map_batches(names_of_block, batch_size=None, batch_format="pyarrow").iter_rows()}
    for field, column in kept:
        if found and column not in found:
            raise UsageError(f"the dataset has no column {column!r} for {field} (found: {short(sorted(found))})")


def _applied(write: Callable[[Any], Any], dataset: Any, fields: Fields, *more: Kept) -> Any:
    """Return the dataset of the results of `write` for each table."""
    from ray.data.context import ShuffleStrategy

    if fields.order is None:
        return dataset.map_batches(write, batch_size=None, batch_format="pyarrow")
    marked = dataset.map_batches(with_buckets, fn_args=[fields, *more], batch_size=None, batch_format="pyarrow").materialize()
    if not marked.count():
        return marked
    # The hash shuffle reserves actors, and in Ray 2.52 fails on few groups. A materialized dataset has its own context.
    marked.context.shuffle_strategy = ShuffleStrategy.SORT_SHUFFLE_PULL_BASED
    return marked.groupby(BUCKET).map_groups(write, batch_format="pyarrow")


def with_buckets(table: pa.Table, fields: Fields, kept: Kept = ()) -> pa.Table:
    """Add a column that is equal for all rows of a session. Errors are left for the write task to report."""
    with suppress(UsageError):
        table = fields.select(table, kept)
    sessions = table["session"].to_pylist() if "session" in table.column_names else [None] * table.num_rows
    return table.append_column(BUCKET, pa.array(map(_bucket_of, sessions), pa.int32()))


def _bucket_of(session: object) -> int:
    with suppress(ValueError):
        return zlib.crc32(name_of("session", session).encode()) % BUCKETS
    return 0


def write_in_task(table: pa.Table, found: DiscoveredSystem, fields: Fields, kept: Kept = ()) -> Written | TrilogueError:
    """Send one table's rows through a new client (rule 3)."""

    async def write() -> Written:
        address = ",".join(found.addresses)
        async with Client(address=address, token=found.token, tls=found.tls, connect_timeout_s=OUTAGE_S_MAX) as client:
            return await write_table(client, table.drop_columns([BUCKET] if fields.order else []), fields, kept)

    try:
        return run(write()) if table.num_rows else Written()
    except TrilogueError as error:
        return error
