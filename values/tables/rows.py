"""The JSON of tables. Showing a stored table needs neither pandas nor Polars.

A table is an array with an object for each row, and a single column is an array of its cells. pandas' index adds columns,
unless it only numbers the rows. Missing values and NaN become null, and times become ISO 8601 text with all digits.
"""

import contextlib
import json
import math
from typing import Any, Final

import numpy as np
import pyarrow as pa

from trilogue.actors.printable import text_or_base64
from trilogue.values.libraries.arrays import ITEMS_SHOWN_MAX, more, shortened
from trilogue.values.libraries.pandas_scalars import duration_json
from trilogue.values.tables.ipc import read_ipc, table_of
from trilogue.values.tables.kinds import COLUMN_KINDS, PANDAS_ARRAY, kind_of, library
from trilogue.values.tables.table_codec import Convert, as_arrow, from_arrow, unchanged
from trilogue.values.value_format import BadValue, Mismatch

COLUMNS_SHOWN_MAX: Final = 50
OMITTED_CELLS_MAX: Final = 1 << 20
"""How many cells the rows of a JSON argument may leave out."""
type _Columns = list[tuple[str, list[Any]]]


def rows_of(value: Any) -> list[Any]:
    """Return a table as JSON's types, apart from the cells of pandas' object columns. Raises `BadValue`."""
    return _RowBuilder(unchanged, None).rows(*as_arrow(value), kind_of(type(value)))


def stored_rows(data: Any, kind: str, decode: Convert, shortens: bool) -> list[Any]:
    """Return a stored table as JSON's types. `decode` does so for the other values within it."""
    return _RowBuilder(decode, ITEMS_SHOWN_MAX if shortens else None).rows(read_ipc(data[0]), data[1], kind)


class _RowBuilder:
    def __init__(self, decode: Convert, rows_max: int | None) -> None:
        self._decode = decode
        self._rows_max = rows_max

    def rows(self, table: pa.Table, layout: Any, kind: str) -> list[Any]:
        positions = [*range(len(table))[: self._rows_max]]
        columns = self._index_columns(layout["index"], positions) if layout else []
        names = table.column_names[: self._rows_max and COLUMNS_SHOWN_MAX]
        for at, name in enumerate(names):
            cells = self._column(table.column(at)[: len(positions)], layout and layout["forms"][at], positions)
            columns.append((name or ("value" if kind in COLUMN_KINDS else ""), cells))
        if hidden := more(table.num_columns - len(names), "column"):
            columns.append(("…", hidden * len(positions)))
        if kind in COLUMN_KINDS and len(columns) == 1:
            return columns[0][1] + more(len(table) - len(positions), "item")
        named: dict[str, list[Any]] = {}
        for at, (name, cells) in enumerate(columns):
            while name in named:
                name = f"{name}.{at}"
            named[name] = cells
        rows = [{name: cells[at] for name, cells in named.items()} for at in positions]
        return [*rows, *more(len(table) - len(positions), "row")]

    def _index_columns(self, index: Any, positions: list[int]) -> _Columns:
        names = self._decode(index["names"])
        labels = self._labels(index, positions)
        if "levels" in index:
            names = [f"level_{at}" if name is None else str(name) for at, name in enumerate(names)]
            return [(name, [one[at] for one in labels]) for at, name in enumerate(names)]
        if names[0] is not None:
            return [(str(names[0]), labels)]
        return [] if all(type(one) is int for one in labels) and labels == positions else [("index", labels)]

    def _labels(self, index: Any, codes: list[int]) -> list[Any]:
        """Return the items of an index at these positions, and None for -1."""
        used = [*{*codes} - {-1}]
        labels: list[Any]
        if "range" in index:
            labels = [*map(range(*index["range"]).__getitem__, used)]
        else:
            positions = pa.Array.from_buffers(pa.int64(), len(used), [None, pa.py_buffer(np.array(used, np.int64))])
            table = read_ipc(index["stream"]).take(positions)
            if "levels" in index:
                levels = map(self._labels, index["levels"], (one.to_pylist() for one in table.columns))
                labels = [*map(list, zip(*levels, strict=True))]
            else:
                labels = self._column(table.column(0), index["form"], used)
        return [*map(dict(zip(used, labels, strict=True)).get, codes)]

    def _column(self, column: pa.ChunkedArray, form: Any, positions: list[int]) -> list[Any]:
        match form:
            case ["category", categories, _]:
                return self._labels(categories, column.to_pylist())
            case ["cells", cells]:
                found = map(self._decode(cells).__getitem__, positions)
                return [*found] if self._rows_max is None else [shortened(one, self._rows_max // 2) for one in found]
            case ["period", name]:
                with contextlib.suppress(BadValue):  # Without pandas, the ordinals are shown.
                    pd = library("pandas")
                    periods = pd.arrays.PeriodArray(column.to_numpy(), dtype=pd.PeriodDtype(name))
                    return [None if one is pd.NaT else str(one) for one in periods]
        return [cell for chunk in column.chunks for cell in _cells(chunk, self._rows_max and self._rows_max // 2)]


def _cells(array: pa.Array, items_max: int | None) -> list[Any]:
    if pa.types.is_integer(array.type) or pa.types.is_floating(array.type):
        return [*map(_plain, array.to_pylist())]
    return [_cell(one, items_max) for one in array]


def _cell(scalar: pa.Scalar, items_max: int | None) -> Any:
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if pa.types.is_timestamp(kind):
        return _without_zeros(str(np.datetime64(scalar.value, kind.unit))) + ("Z" if kind.tz else "")
    if pa.types.is_duration(kind):
        return duration_json(scalar.value, kind.unit)
    if pa.types.is_date(kind) or pa.types.is_time(kind):
        return _without_zeros(scalar.cast(pa.string()).as_py())
    if isinstance(scalar, pa.ListScalar):
        items = _cells(scalar.values[:items_max], items_max and items_max // 2)
        return items + more(len(scalar) - len(items), "item")
    if pa.types.is_struct(kind):
        return {field.name: _cell(scalar[at], items_max) for at, field in enumerate(kind)}
    if isinstance(inner := getattr(scalar, "value", None), pa.Scalar) and getattr(kind, "extension_name", "") != "arrow.uuid":
        return _cell(inner, items_max)
    return _plain(scalar.as_py()) if items_max is None else shortened(_plain(scalar.as_py()))


def _plain(cell: Any) -> Any:
    if isinstance(cell, float | np.floating):
        return float(cell) if math.isfinite(cell) else None if cell != cell else json.dumps(float(cell))
    if type(cell) is bytes:
        shown = text_or_base64(cell)
        return shown.get("text", shown)
    return cell if cell is None or type(cell) in (bool, int, str) else str(cell)


def _without_zeros(text: str) -> str:
    return text.rstrip("0").rstrip(".") if "." in text else text


def from_rows(data: list[Any], cls: type) -> Any:
    """Return parsed JSON as a table of this class. The types of its columns are those of JSON. Raises `Mismatch`."""
    kind = kind_of(cls)
    columns = {"": data} if kind in COLUMN_KINDS else _columns_of(data)
    arrays = []
    for name, cells in columns.items():
        try:
            if {bool, float} <= {*map(type, cells)}:
                raise TypeError("it mixes booleans and numbers")
            arrays.append(pa.array(cells))
        except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
            raise Mismatch(f"no type can hold all cells of the column {name!r:.100} ({error!s:.200})") from None
    table = table_of(arrays, [*columns], len(data))
    if not kind.startswith("pandas"):
        return from_arrow(table, kind)
    pd = library("pandas")
    if kind == PANDAS_ARRAY:
        return pd.Categorical(data) if cls is pd.Categorical else pd.array(data)
    series = {
        name: pd.Series(cells, dtype="Int64" if array.null_count and array.type == pa.int64() else None)  # Floats would round.
        for (name, cells), array in zip(columns.items(), arrays, strict=True)
    }
    return series[""] if kind in COLUMN_KINDS else pd.DataFrame(series, pd.RangeIndex(len(data)))


def _columns_of(rows: list[Any]) -> dict[str, list[Any]]:
    if any(type(row) is not dict for row in rows):
        raise Mismatch("a table must be an array with an object for each row")
    names = dict.fromkeys(name for row in rows for name in row)
    if len(names) * len(rows) - sum(map(len, rows)) > OMITTED_CELLS_MAX:
        raise Mismatch(f"the rows leave out more than {OMITTED_CELLS_MAX:,} cells: give all rows the same keys")
    return {name: [row.get(name) for row in rows] for name in names}
