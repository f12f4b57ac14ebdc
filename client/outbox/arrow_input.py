"""Converts an Arrow table into the lists of `post_many`. Imported on first use, because Arrow is slow to load.

The columns that the system adds to a message are ignored, so that a table which was read can be posted. Any other unknown
column is refused, because its values would be lost. Sizes are checked before a column is expanded, because a dictionary or
views can repeat a large value at no cost.
"""

from itertools import islice, repeat
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.protocol.errors import InvalidBatch, InvalidHeaders, MessageTooLarge
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, SENDER_BYTES_MAX, SESSION_BYTES_MAX
from trilogue.actors.protocol.limits import Limits
from trilogue.client.outbox.input_sizes import at_position, check_capacity, check_size

COLUMNS: Final = ("session", "body", "sender", "key", "headers")
IGNORED_COLUMNS: Final = ("seq", "sender_id", "n", "sent_at", "stored_at")

_TEXTS: Final = (pa.string(), pa.large_string(), pa.string_view(), pa.null())
_BINARIES: Final = (pa.binary(), pa.large_binary(), pa.binary_view(), pa.null())
_VIEWS: Final = (pa.string_view(), pa.binary_view())
_VIEW_NUMBERS: Final = 4  # A view has four 32-bit numbers, of which the first is the size.


def read_table(
    table: pa.Table | pa.RecordBatch, senders: Any, keys: Any, headers: Any, limits: Limits
) -> tuple[list[str], list[bytes], Any, Any, Any]:
    """Return the sessions, bodies, senders, keys and headers. The last three are the arguments if the table lacks them."""
    if isinstance(table, pa.RecordBatch):
        table = pa.Table.from_batches([table])
    _check_columns(table.column_names, {"sender": senders, "key": keys, "headers": headers})
    check_capacity(table.num_rows, 0, limits)
    bodies = _bodies(table["body"], limits)
    if "sender" in table.column_names:
        senders = _names(table, "sender", SENDER_BYTES_MAX, limits)
    if "key" in table.column_names:
        keys = _names(table, "key", KEY_BYTES_MAX, limits)
    if "headers" in table.column_names:
        headers = _headers(table["headers"], limits)
    return _names(table, "session", SESSION_BYTES_MAX, limits), bodies, senders, keys, headers


def _check_columns(names: list[str], arguments: dict[str, Any]) -> None:
    for name in COLUMNS[:2]:
        if name not in names:
            raise InvalidBatch(f"the table has no column {name!r}: add it, or rename one of {names}")
    for name in names:
        if name not in COLUMNS + IGNORED_COLUMNS and not (name == "call" and "sender_id" in names):
            raise InvalidBatch(f"the table's column {name!r} would not be stored: drop it, or rename it to one of {COLUMNS}")
        if names.count(name) > 1:
            raise InvalidBatch(f"the table has several columns {name!r}: keep one")
        if arguments.get(name) is not None:
            raise InvalidBatch(f"the table has a column {name!r}, and an argument of the call gives those too: pass only one")


def _plain_type(column: Any) -> pa.DataType:
    return column.type.value_type if pa.types.is_dictionary(column.type) else column.type


def _as(kind: pa.DataType, column: Any) -> Any:
    """Return the column with this type, and without a dictionary."""
    if pa.types.is_dictionary(column.type):
        column = column.cast(pa.dictionary(column.type.index_type, kind))
    return column.cast(kind)


def _sizes(column: Any) -> Any:
    """Return the size of each text or body, without expanding the column. It is null for a null."""
    if isinstance(column, pa.ChunkedArray):
        return pa.chunked_array([_sizes(chunk) for chunk in column.chunks if len(chunk)], pa.int64())
    if pa.types.is_dictionary(column.type):
        return _sizes(column.dictionary).take(column.indices)
    if column.type not in _VIEWS:
        return pc.binary_length(column.cast(pa.large_binary())).cast(pa.int64())
    sizes = np.frombuffer(column.buffers()[1], np.int32)[::_VIEW_NUMBERS][column.offset :][: len(column)]
    return pa.array(sizes, pa.int64(), mask=column.is_null().to_numpy(zero_copy_only=False))


def _names(table: pa.Table, name: str, bytes_max: int, limits: Limits) -> list[Any]:
    """Return a column of names or keys, whose own checks follow if it is not too large to be listed."""
    column, what = table[name], f"the column {name!r}"
    is_huge = _plain_type(column) in _TEXTS and (pc.sum(sizes := _sizes(column)).as_py() or 0) > limits.outbox_bytes_max
    if is_huge and (largest := pc.max(sizes).as_py()) > bytes_max:
        error = InvalidBatch(f"{what} has a text of {largest:,} bytes: {bytes_max} at most")
        raise at_position(pc.index(sizes, largest).as_py(), error)
    return _texts(column, what)


def _listed(column: Any) -> list[Any]:
    """Return the values of a column of texts or bytes. `to_pylist` takes several times as long."""
    return column.to_numpy(zero_copy_only=False).tolist()  # type: ignore[no-any-return]


def _texts(column: Any, what: str) -> list[Any]:
    if _plain_type(column) not in _TEXTS:
        raise TypeError(f"{what} must have strings, not {column.type}: cast it")
    return _listed(_as(pa.large_string(), column))


def _bodies(column: pa.ChunkedArray, limits: Limits) -> list[bytes]:
    if _plain_type(column) not in _BINARIES and not pa.types.is_fixed_size_binary(_plain_type(column)):
        raise TypeError(f"the column 'body' must be binary, not {column.type}: encode it, or cast it to pyarrow.binary()")
    if (sizes := _sizes(column)).null_count:
        error = TypeError("a body must be bytes, not null: filter out such rows, which stand for erased messages")
        raise at_position(pc.index(sizes.is_null(), True).as_py(), error)
    if (largest := pc.max(sizes).as_py() or 0) > limits.body_bytes_max:
        try:
            check_size(largest, limits)
        except MessageTooLarge as too_large:
            raise at_position(pc.index(sizes, largest).as_py(), too_large) from None
    check_capacity(len(column), pc.sum(sizes).as_py() or 0, limits)
    return _listed(_as(pa.large_binary(), column))


def _headers(column: pa.ChunkedArray, limits: Limits) -> list[dict[str, str]] | None:
    """Return each row's headers. Arrow infers a struct from dictionaries, in which a null is a header that the row lacks."""
    if pa.types.is_null(column.type):
        return None
    if pa.types.is_struct(column.type):
        names = [field.name for field in column.type]
        values = [_header_texts(one, f"the header {name!r}", limits) for name, one in zip(names, column.flatten(), strict=True)]
        rows = zip(*values, strict=True) if values else repeat((), len(column))
        return [{name: value for name, value in zip(names, row, strict=True) if value is not None} for row in rows]
    if not pa.types.is_map(column.type):
        raise TypeError(f"the column 'headers' must be a map or a struct of strings, not {column.type}: cast it")
    lists = column.cast(pa.list_(pa.struct([column.type.key_field, column.type.item_field])))
    counts = pc.list_value_length(lists).fill_null(0).to_numpy().tolist()
    pairs = zip(*(_header_texts(one, "the column 'headers'", limits) for one in pc.list_flatten(lists).flatten()), strict=True)
    headers = [dict(islice(pairs, count)) for count in counts]
    if [*map(len, headers)] != counts:
        position = next(at for at, one in enumerate(headers) if len(one) != counts[at])
        raise at_position(position, InvalidHeaders("a header's name occurs twice: keep one of its values"))
    return headers


def _header_texts(column: pa.ChunkedArray, what: str, limits: Limits) -> list[Any]:
    if _plain_type(column) in _TEXTS:
        check_capacity(0, pc.sum(_sizes(column)).as_py() or 0, limits)
    return _texts(column, what)
