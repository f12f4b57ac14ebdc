"""Converts the states of a handler's sessions into Arrow tables. Imported on first use, because Arrow is slow to load.

The type hints of the state class determine the schema, so all batches have the same schema. If Arrow has no type for a value,
the value becomes JSON text. A `dict` state has no hints: its keys become columns, whose types are inferred from the values.
"""

import dataclasses
from collections import abc
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_EVEN, Decimal
from decimal import Context as DecimalContext
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pydantic
from pydantic_core import to_json

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.chunk_io import current_state
from trilogue.client.commit_io.partition_io import with_partition_for
from trilogue.commits.chunked_log import is_manifest
from trilogue.durable.management.listing import PAGE_BYTES, Selection, pages
from trilogue.durable.states import StateCodec
from trilogue.values.collections.references import DURABLE_CLASSES, State
from trilogue.values.json_values import json_form, with_exact_times
from trilogue.values.libraries.arrays import is_numpy, is_numpy_scalar
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar
from trilogue.values.scalars import SCALARS
from trilogue.values.type_hints.annotations import annotations_of, variables_of
from trilogue.values.type_hints.hints import Hint, Option, is_record

DICT_COLUMNS_MAX: Final = 1024
DECIMAL_DIGITS, DECIMAL_PLACES = 38, 18
_DECIMALS: Final = DecimalContext(prec=DECIMAL_DIGITS, rounding=ROUND_HALF_EVEN)
_DECIMAL_STEP: Final = Decimal(1).scaleb(-DECIMAL_PLACES)
_UNFIT: Final = (pa.ArrowException, ArithmeticError, TypeError, ValueError, AttributeError)

type Rows = Sequence[tuple[str, Any]]
"""[(id, state) …]"""


class Column(NamedTuple):
    """An Arrow type, and a function that converts values for that type. The function is never called with None."""

    type: pa.DataType
    convert: Callable[[Any], Any] = lambda value: value

    def cell(self, value: Any) -> Any:
        return None if value is None else self.convert(value)


def _plain(value: Any) -> Any:
    try:
        return json_form(value)
    except TypeError:
        return repr(value)


def _in_microseconds(value: Any) -> Any:
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):  # Arrow would drop them from a time of pandas.
        raise ValueError("the value has nanoseconds")
    return value


_JSON: Final = Column(
    pa.string(), lambda value: to_json(with_exact_times(value), fallback=_plain, bytes_mode="base64").decode()
)
_SCALARS: Final[dict[type, Column]] = {
    **dict.fromkeys(SCALARS, Column(pa.string(), str)),
    bool: Column(pa.bool_()),
    int: Column(pa.int64()),
    float: Column(pa.float64(), float),
    str: Column(pa.string()),
    bytes: Column(pa.binary()),
    bytearray: Column(pa.binary()),
    Decimal: Column(
        pa.decimal128(DECIMAL_DIGITS, DECIMAL_PLACES), lambda value: Decimal(value).quantize(_DECIMAL_STEP, context=_DECIMALS)
    ),
    datetime: Column(pa.timestamp("us", tz="UTC"), _in_microseconds),
    date: Column(pa.date32()),
    time: Column(pa.time64("us")),
    timedelta: Column(pa.duration("us"), _in_microseconds),
}
_PANDAS_TIMES: Final = {
    name: Column(kind, lambda value: value if value == value else None)
    for name, kind in (("Timestamp", pa.timestamp("ns", tz="UTC")), ("Timedelta", pa.duration("ns")))
}


def _scalar_column(cls: type) -> Column | None:
    return _PANDAS_TIMES.get(cls.__name__) if is_pandas_scalar(cls) else _SCALARS.get(cls)


async def table(client: Client, selection: Selection) -> pa.Table:
    builder = _BatchBuilder(selection)
    if builder.columns is None:  # The types are inferred from all rows together.
        parts = [builder.batch([row async for rows in _rows(client, selection) for row in rows])]
    else:
        parts = [builder.batch([]), *[builder.batch(rows) async for rows in _rows(client, selection)]]
    whole = pa.Table.from_batches(parts)
    return whole.sort_by(whole.column_names[0])


async def batches(client: Client, selection: Selection) -> AsyncGenerator[pa.RecordBatch]:
    builder = _BatchBuilder(selection)
    async with aclosing(_rows(client, selection)) as found:
        async for rows in found:
            yield builder.batch(rows)


async def _rows(client: Client, selection: Selection) -> AsyncGenerator[Rows]:
    def load(session: str, packed: State) -> Any:
        try:
            return StateCodec(selection.handler.state).load(packed)
        except UsageError as error:
            raise UsageError(f"session {session!r}: {error}") from error.__cause__

    async with aclosing(pages(client, selection)) as found:
        async for commits in found:
            rows, size_bytes = [], 0
            for session, commit in commits.items():
                state: State = commit.state
                if is_manifest(commit.state):
                    read = partial(current_state, session=session, commit=commit)
                    _, state = await with_partition_for(parts_of(client), selection.group.name, session, read)
                if state:  # Otherwise the session was forgotten meanwhile.
                    rows.append((selection.id_of(session), load(session, state)))
                    size_bytes += len(state) if isinstance(state, bytes) else state.size_bytes
                if size_bytes > PAGE_BYTES:
                    yield rows
                    rows, size_bytes = [], 0
            if rows:
                yield rows


class _BatchBuilder:
    """Builds the record batches of one selection. `columns` is None if the state has no declared fields."""

    def __init__(self, selection: Selection) -> None:
        kind = selection.handler.state
        self._key = "id" if selection.id_prefix else "session"
        self.columns = _fields_of(Option(kind, source=kind), ()) if is_record(kind) else None

    def batch(self, rows: Rows) -> pa.RecordBatch:
        """Return one row for each state. Raises `UsageError` if a value does not fit its column."""
        if self.columns is None:
            arrays = _inferred([state for _, state in rows])
        else:
            arrays = {name: self._array(name, column, rows) for name, column in self.columns.items()}
        key = self._key
        while key in arrays:
            key = f"_{key}"
        return pa.RecordBatch.from_pydict({key: pa.array([one for one, _ in rows], pa.string()), **arrays})

    def _array(self, name: str, column: Column, rows: Rows) -> pa.Array:
        try:
            return pa.array([column.cell(getattr(state, name, None)) for _, state in rows], column.type)
        except _UNFIT as error:
            if len(rows) == 1:
                [(key, _)] = rows
                text = f"the field {name!r} of {key!r} does not fit an Arrow column of type {column.type}"
                raise UsageError(f"{text} ({type(error).__name__}): read that state with `app.state`") from error
            return pa.concat_arrays([self._array(name, column, [row]) for row in rows])  # Find the row that fails.


def _inferred(states: list[Any]) -> dict[str, pa.Array]:
    """Return a column for each key of these states. A state that is not a mapping is treated as ``{"state": state}``."""
    states = [{str(key): value for key, value in one.items()} if isinstance(one, dict) else {"state": one} for one in states]
    keys = dict.fromkeys(key for state in states for key in state)
    if len(keys) > DICT_COLUMNS_MAX:
        text = f"the states have {len(keys):,} different keys, but a table has at most {DICT_COLUMNS_MAX:,} columns"
        raise UsageError(f"{text}: keep such keys one level down, in a dict under one key")
    return {key: _inferred_array([state.get(key) for state in states]) for key in keys}


def _inferred_array(values: list[Any]) -> pa.Array:
    values = [value.item() if is_numpy_scalar(type(value)) else value for value in values]
    values = [_plain(value) if type(value) in DURABLE_CLASSES else value for value in values]
    kinds = {type(value) for value in values if value is not None}
    with suppress(*_UNFIT):
        if len(kinds) == 1 and (column := _scalar_column(next(iter(kinds)))) is not None:
            return pa.array([*map(column.cell, values)], column.type)
        if kinds <= {int, float} or (kinds == {list} and _are_alike([item for one in values for item in one or ()])):
            return pa.array(values)
    return pa.array([*map(_JSON.cell, values)], _JSON.type)


def _are_alike(items: list[Any]) -> bool:
    return {*map(type, items)} in (set(), {bool}, {int}, {float}, {int, float}, {str}, {bytes})


def _fields_of(option: Option, outer: tuple[type, ...]) -> dict[str, Column]:
    """Return a column for each field of a dataclass or a pydantic model. `outer` lists the classes in which it is nested."""
    cls: Any = option.cls
    if issubclass(cls, pydantic.BaseModel):
        hints = {name: one.annotation for name, one in cls.model_fields.items()}
    else:
        declared = annotations_of(cls)
        hints = {one.name: declared.get(one.name, Any) for one in dataclasses.fields(cls)}
    return {name: _column(Hint(one, variables_of(option.source)), (*outer, cls)) for name, one in hints.items()}


def _column(hint: Hint, outer: tuple[type, ...]) -> Column:
    options = [one for one in hint.options if one.cls is not type(None)]
    if {one.cls for one in options} == {int, float}:
        return _SCALARS[float]
    if hint.is_open or len(options) != 1:
        return _JSON
    option, cls = options[0], options[0].cls
    if (scalar := _scalar_column(cls)) is not None:
        return scalar
    if is_numpy(cls):
        return Column(_SCALARS[type(cls().item())].type, lambda value: value.item()) if is_numpy_scalar(cls) else _JSON
    if issubclass(cls, Enum):
        if {type(one.value) for one in cls} == {str}:
            return Column(pa.string(), lambda member: cls(member).value)
        return Column(pa.string(), lambda member: cls(member).name)
    if is_record(cls):
        return _struct(_fields_of(option, outer)) if cls not in outer else _JSON
    if issubclass(cls, abc.Mapping) and len(option.parts) == 2:
        keys, values = (_column(one, outer) for one in option.parts)
        return Column(pa.map_(keys.type, values.type), lambda all: [(keys.cell(k), values.cell(v)) for k, v in all.items()])
    if issubclass(cls, abc.Iterable) and len(option.parts) == 1 and not issubclass(cls, abc.Mapping):
        items = _column(option.parts[0], outer)
        return Column(pa.list_(items.type), lambda all: [*map(items.cell, all)])
    return _JSON


def _struct(fields: dict[str, Column]) -> Column:
    if not fields:  # Parquet cannot store an empty struct.
        return _JSON
    kind = pa.struct({name: one.type for name, one in fields.items()})
    return Column(kind, lambda record: {name: one.cell(getattr(record, name, None)) for name, one in fields.items()})
