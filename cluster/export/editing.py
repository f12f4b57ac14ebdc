"""Applies message edits to the files of earlier exports. Rules:

1. A file with an edited message is rewritten under the same name, with the same rows. An erased body becomes null, and
   its headers become empty.
2. Only the edited bodies are fetched from the stores. The rest is copied from the old file, because the stores may have trimmed
   those messages since.
3. Applying an edit is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from trilogue.client.reading.tables import HEADERS, SCHEMA, with_headers_column
from trilogue.cluster.export.manifest import DataFile, rows_of
from trilogue.cluster.export.target import ExportTarget

Bodies = dict[str, dict[int, bytes | None]]
"""Maps each session name to {seq: current body, or None if erased}."""


def edit_file(target: ExportTarget, file: DataFile, ranges: pa.Table, bodies: Bodies, writer_of: Callable[[Any], Any]) -> int:
    """Rewrite the file with the edited `bodies`, and return the number of its messages that were replaced."""
    by_row, at = dict[int, bytes | None](), 0
    for session, first, last in rows_of(ranges):
        by_row |= {at + seq - first: body for seq, body in bodies.get(session, {}).items() if first <= seq <= last}
        at += last - first + 1
    if not by_row:
        return 0
    with target.open_input(file.path) as old, target.writing(file.path) as new, writer_of(new) as writer:
        parquet, at = pq.ParquetFile(old), 0
        for part in map(parquet.read_row_group, range(parquet.num_row_groups)):
            column, headers = part["body"], with_headers_column(part)["headers"]
            if any(at <= row < at + part.num_rows for row in by_row):
                column = pa.array([by_row.get(row, body) for row, body in enumerate(column.to_pylist(), at)], pa.binary())
                erased = {row - at for row, body in by_row.items() if body is None}
                headers = pa.array([[] if row in erased else one for row, one in enumerate(headers.to_pylist())], HEADERS)
            unchanged = part.columns[: SCHEMA.get_field_index("body")]
            writer.write_table(pa.table([*unchanged, column, headers], schema=SCHEMA), row_group_size=part.num_rows)
            at += part.num_rows
    return len(by_row)
