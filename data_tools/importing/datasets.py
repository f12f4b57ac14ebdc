"""`write_sessions`: stores the rows of a Ray dataset as messages, each once, although Ray repeats tasks.

Each row is sent under an idempotency key from its own data (``block_writer``). A position would not do: a repeated task may get
other rows, or the same rows in another order. The dataset is computed and checked before anything is stored. With `order`, a
shuffle then brings all rows of a session into one table. It moves finished messages, because Ray would merge the types of all
blocks. This module imports Ray only when it is called.
"""

import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal

import msgpack
import pyarrow as pa

from trilogue.actors.protocol.errors import ConflictingKey, TrilogueError, UsageError, counted
from trilogue.actors.protocol.ids import check_sender
from trilogue.client.client import Client
from trilogue.client.connection.discovery import DiscoveredSystem, find
from trilogue.cluster.terminal import run
from trilogue.data_tools.export.datasets import need_ray_data
from trilogue.data_tools.importing.block_writer import NULLS, BlockRow, Fields, Kept, Written, rows_of, slices, write_rows
from trilogue.data_tools.importing.findings import short
from trilogue.data_tools.importing.requests import OUTAGE_S_MAX
from trilogue.data_tools.importing.values import kept_among

if TYPE_CHECKING:
    import ray.data

BUCKETS: Final = 256
"""The number of tables into which an ordered dataset is shuffled. A table for each session would need a client for each."""
BUCKET: Final = "_trilogue_bucket"


def write_sessions(
    dataset: "ray.data.Dataset",  # noqa: UP037
    *,
    key: str,
    order: str | None = None,
    sender: str | None = None,
    keep_first: bool = False,
    columns: Mapping[str, str] | None = None,
    nulls: Literal["keep", "omit"] | None = None,
) -> dict[str, int]:
    """Execute a Ray dataset, and store each row as a message exactly once, even if Ray repeats tasks. The call blocks.

    The rows need the columns `session`, `sender` and `body`, and may have `headers`. A body that is neither bytes nor text is
    stored as JSON, with sorted keys, and with 5.0 as 5. The whole dataset is computed and checked first. The messages are then
    appended to their sessions. This function finds the system as a client does.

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
            header, and ``"body.NAME"`` a member of a JSON body.
        nulls: Whether to "keep" or to "omit" the null members of a JSON body. By default they are refused, because Ray also
            adds them to the dicts that lack a member of another row.

    Returns:
        The numbers of rows that were `stored`, `already_present` and `conflicting`. Their sum is the dataset's size. Rows that
            a killed task had stored count as already present.

    Raises `ConflictingKey` after all other rows are stored, if a key has another body and `keep_first` is false. Raises
    `UsageError` for a bad row or under `ray://`, `Unavailable` after an outage of two minutes, and the errors of `Client.send`.
    """
    need_ray_data()
    import ray.cloudpickle
    import ray.data

    from trilogue.data_tools.export.datasource import refuse_ray_client

    refuse_ray_client("call write_sessions")
    if not isinstance(dataset, ray.data.Dataset):
        raise UsageError(f"write_sessions takes a Ray dataset, not a {type(dataset).__name__}: use `ray.data.from_items`")
    for name, column in (("key", key), ("order", key if order is None else order)):
        if not isinstance(column, str) or not column:
            raise UsageError(f"{name}={column!r}: give the name of one column")
    if nulls not in (None, *NULLS):
        raise UsageError(f"nulls={nulls!r}: pass {' or '.join(map(repr, NULLS))}")
    fields = Fields(key, order, None if sender is None else check_sender(sender), nulls)
    kept = _kept_in(columns or {})
    found = run(find(None, None))
    dataset = dataset.materialize()
    _check(dataset, fields, kept)

    def write_sessions_block(table: pa.Table) -> pa.Table:
        outcome = ray.cloudpickle.dumps(write_in_task(table, found, fields, kept))  # type: ignore[no-untyped-call]
        return pa.table({"outcome": [outcome]})

    total = Written()
    for row in _applied(write_sessions_block, dataset, fields, kept).iter_rows():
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


def _check(dataset: Any, fields: Fields, kept: Kept) -> None:
    """Raise `UsageError` for a bad row or a missing column. The dataset's schema may be only that of its first block."""
    found: dict[str, set[str]] = {"column": set(), "kind": set()}
    for row in dataset.map_batches(facts_of, fn_args=[fields, kept], batch_size=None, batch_format="pyarrow").iter_rows():
        if row["fact"] == "error":
            raise UsageError(row["text"])
        found[row["fact"]].add(row["text"])
    for field, column in kept:
        if found["column"] and column not in found["column"]:
            raise UsageError(f"the dataset has no column {column!r} for {field} (found: {short(sorted(found['column']))})")
    if len(found["kind"]) > 1:
        raise UsageError(f"the rows cannot be sorted by {fields.order!r}, which has {' and '.join(sorted(found['kind']))}")


def facts_of(table: pa.Table, fields: Fields, kept: Kept) -> pa.Table:
    """Return a block's columns and the kinds of its order, or else its first error."""
    facts = [("column", name) for name in table.column_names]
    try:
        facts += {("kind", row.order_kind) for row in rows_of(table, fields, kept)} if table.num_rows else ()
    except UsageError as error:
        facts = [("error", str(error))]
    return pa.table({name: pa.array([one[at] for one in facts], pa.string()) for at, name in enumerate(("fact", "text"))})


def _applied(write: Callable[[Any], Any], dataset: Any, fields: Fields, kept: Kept) -> Any:
    from ray.data.context import ShuffleStrategy

    if fields.order is None:
        return dataset.map_batches(write, batch_size=None, batch_format="pyarrow")
    marked = dataset.map_batches(with_buckets, fn_args=[fields, kept], batch_size=None, batch_format="pyarrow").materialize()
    if not marked.count():
        return marked
    # The hash shuffle reserves actors. A materialized dataset has its own context.
    marked.context.shuffle_strategy = ShuffleStrategy.SORT_SHUFFLE_PULL_BASED
    return marked.groupby(BUCKET).map_groups(write, batch_format="pyarrow")


def with_buckets(table: pa.Table, fields: Fields, kept: Kept = ()) -> Iterator[pa.Table]:
    """Yield a block's packed messages, beside a column that is equal for all rows of a session."""
    for rows in slices(rows_of(table, fields, kept)) if table.num_rows else [[]]:
        buckets = pa.array((zlib.crc32(row.session.encode()) % BUCKETS for row in rows), pa.int32())
        yield pa.table({BUCKET: buckets, "row": pa.array(map(msgpack.packb, rows), pa.large_binary())})


def _rows_in(table: pa.Table, fields: Fields, kept: Kept) -> Iterator[BlockRow]:
    if not fields.order:
        return rows_of(table, fields, kept)
    return iter(sorted((BlockRow(*msgpack.unpackb(one.as_py())) for one in table["row"]), key=BlockRow.place))


def write_in_task(table: pa.Table, found: DiscoveredSystem, fields: Fields, kept: Kept = ()) -> Written | TrilogueError:
    """Send one table's rows. An error is returned, because Ray would wrap a raised one, and may be configured to ignore it."""

    async def write() -> Written:
        address = ",".join(found.addresses)
        async with Client(address=address, token=found.token, tls=found.tls, connect_timeout_s=OUTAGE_S_MAX) as client:
            return await write_rows(client, _rows_in(table, fields, kept))

    try:
        return run(write()) if table.num_rows else Written()
    except TrilogueError as error:
        return error
