"""The columns of an export's files, and how they are written.

An export has the columns of `Client.table`, and then `text`: the body as a string, or a call as JSON. It is null for any other
body. All files of an export have the same columns, because readers take the schema from any one of them.
"""

from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.client.calls.call_column import calls_of
from trilogue.client.pages.columns import SCHEMA, with_headers_column

FILE_SCHEMA: Final = SCHEMA.append(pa.field("text", pa.string()))
_NAMES: Final = ["session", "sender", "sender_id"]
_NUMBERS: Final = ["seq", "n", "sent_at", "stored_at"]


def file_rows(messages: pa.Table) -> pa.Table:
    """Convert a table of messages, or the rows of a file of any release, to `FILE_SCHEMA`."""
    messages = with_headers_column(messages)
    texts = text_of(messages["body"])
    if texts.null_count:
        texts = pc.coalesce(texts, calls_of(messages))
    return pa.table([*(messages[name] for name in SCHEMA.names), texts], schema=FILE_SCHEMA)


def text_of(bodies: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return these bodies as strings, or as nulls if they are not UTF-8."""
    return pa.chunked_array([*map(_as_text, bodies.chunks)], pa.string())


def _as_text(bodies: pa.Array) -> pa.Array:
    try:
        return bodies.cast(pa.string())  # This validates the bytes without copying them.
    except pa.ArrowInvalid:
        return pa.array([*map(_decoded, bodies.to_pylist())], pa.string())


def _decoded(body: bytes | None) -> str | None:
    try:
        return body.decode() if body is not None else None
    except UnicodeDecodeError:
        return None


def parquet_writer(stream: Any) -> Any:
    """Return a Parquet writer that compresses with zstd, which every reader supports.

    At level 1, zstd makes chat text a third smaller than snappy does. Compression takes at most half of the write time. Names
    are dictionary-encoded; numbers and times are delta-encoded.
    """
    return pq.ParquetWriter(
        stream,
        FILE_SCHEMA,
        compression="zstd",
        compression_level=1,
        use_dictionary=_NAMES,
        column_encoding=dict.fromkeys(_NUMBERS, "DELTA_BINARY_PACKED"),
        write_statistics=[*_NAMES, *_NUMBERS],
        write_page_index=True,
        sorting_columns=[pq.SortingColumn(FILE_SCHEMA.get_field_index(name)) for name in ("session", "seq")],
    )
