"""Applies edits and deletions to the data files of earlier exports. Rules:

1. A file is rewritten under the same name. An erased body becomes null, and its headers become empty. The rows of deleted
   messages are removed, so the file reads like a new export.
2. Only the edited bodies are fetched from the stores. The rest is copied from the old file, because the stores may have trimmed
   those messages since.
3. Rows are found by their own session and seq, so an interrupted change can be applied again.
4. A missing file is skipped, because users may delete data files after loading them elsewhere.
"""

from collections.abc import Callable, Mapping

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.pages.columns import HEADERS, with_headers_column
from trilogue.cluster.terminal import one_line
from trilogue.data_tools.export.columns import file_rows, parquet_writer
from trilogue.data_tools.export.manifest import DataFile, per_row, rows_of
from trilogue.data_tools.export.target import ExportTarget

type Bodies = dict[str, dict[int, bytes | None]]
"""Maps each session name to {seq: current body, or None if erased}."""


def edit_file(target: ExportTarget, file: DataFile, ranges: pa.Table, bodies: Bodies, check: Callable[[], None]) -> int:
    """Rewrite the file with the edited `bodies`, and return the number of its messages that were replaced.

    `check` is called just before the file is replaced, and may raise.
    """

    def edited(rows: pa.Table) -> pa.Table:
        places = enumerate(rows_of(rows.select(["session", "seq"])))
        by_row = {row: bodies[session][seq] for row, (session, seq) in places if seq in bodies.get(session, ())}
        if not by_row:
            return rows
        new = [by_row.get(row, body) for row, body in enumerate(rows["body"].to_pylist())]
        headers = [one if body is not None else () for body, one in zip(new, rows["headers"].to_pylist(), strict=True)]
        rows = rows.drop_columns(["body", "headers"]).append_column("body", pa.array(new, pa.binary()))
        return rows.append_column("headers", pa.array(headers, HEADERS))

    count = sum(first <= seq <= last for session, first, last in rows_of(ranges) for seq in bodies.get(session, ()))
    if count:
        _rewrite(target, file, edited, check)
    return count


def delete_rows(target: ExportTarget, file: DataFile, deleted: Mapping[str, int], check: Callable[[], None]) -> int:
    """Rewrite the file without each session's messages up to the seq in `deleted`. Return the size of the remaining bodies."""
    body_bytes = 0

    def remaining(rows: pa.Table) -> pa.Table:
        nonlocal body_bytes
        rows = rows.filter(pc.greater(rows["seq"], per_row(rows, deleted)))
        body_bytes += pc.sum(pc.binary_length(rows["body"])).as_py() or 0
        return rows

    _rewrite(target, file, remaining, check)
    return body_bytes


def _rewrite(target: ExportTarget, file: DataFile, change: Callable[[pa.Table], pa.Table], check: Callable[[], None]) -> None:
    try:
        old = target.open_input(file.path)
    except FileNotFoundError:
        return
    try:
        with old, target.writing(file.path, lambda _: check()) as new, parquet_writer(new) as writer:
            parquet = pq.ParquetFile(old)
            for number in range(parquet.num_row_groups):
                rows = file_rows(change(with_headers_column(parquet.read_row_group(number))))
                if rows.num_rows:
                    writer.write_table(_without_unused_names(rows), row_group_size=rows.num_rows)
    except (pa.ArrowException, KeyError) as error:
        text = f"{file.path} in {target.name} has messages that were edited or deleted since, but cannot be read"
        raise TrilogueError(f"{text} ({one_line(error)}): remove that file, or export into another directory") from None


def _without_unused_names(rows: pa.Table) -> pa.Table:
    """Rebuild the dictionaries, because Parquet would store the names of removed rows too."""
    for at, field in enumerate(rows.schema):
        if pa.types.is_dictionary(field.type):
            rows = rows.set_column(at, field, rows[at].cast(pa.string()).dictionary_encode())
    return rows
