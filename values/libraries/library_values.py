"""Converts what comes out of numpy, pandas, Polars and Arrow to the plain type that a hint declares, if nothing is lost."""

import sys
from datetime import date, datetime, timedelta
from typing import Any

from trilogue.values.libraries.arrays import is_array, is_numpy
from trilogue.values.libraries.pandas_scalars import MISSING_NAMES, is_pandas_scalar
from trilogue.values.tables.kinds import COLUMN_KINDS, kind_of
from trilogue.values.type_hints.hints import Hint
from trilogue.values.value_format import Mismatch


def as_declared(value: Any, hint: Hint) -> Any:
    """Return a scalar of pandas as the `datetime`, `timedelta` or None that is declared. One with nanoseconds is kept."""
    cls: Any = type(value)
    if cls in hint.by_class or hint.is_open:
        return value
    if cls.__name__ in MISSING_NAMES:
        if type(None) in hint.by_class:
            return None
        if cls.__name__ == "NaTType" and any(map(is_pandas_scalar, hint.by_class)):
            return value
        raise Mismatch(f"the value is missing ({value}): add `| None` to its type, or use `dropna` or `fillna`")
    if cls.__name__ == "Timestamp" and hint.option_for(datetime) and not value.nanosecond and 1 <= value.year <= date.max.year:
        return value.to_pydatetime()
    if cls.__name__ == "Timedelta" and hint.option_for(timedelta) and not value.nanoseconds:
        return value.to_pytimedelta()
    return value


def plain_form(value: Any, hint: Hint) -> Any:
    """Return a column as a list, or a time of numpy as Python's, if the hint allows that. Otherwise return the value itself."""
    cls: Any = type(value)
    if is_numpy(cls) and not is_array(cls):
        return _plain_time(value, hint) if value.dtype.kind in "mM" else value
    if (option := hint.option_for(list) or hint.durable.get(list)) is None:
        return value
    if is_array(cls) and value.ndim and value.dtype.kind == "O":
        return _without_nan(value.tolist(), option.part(0))
    if is_array(cls) and value.ndim and value.dtype.kind != "V":
        return [*value] if value.dtype.kind in "mM" else value.tolist()  # `tolist` would turn nanoseconds into integers.
    if (pd := sys.modules.get("pandas")) and isinstance(value, pd.Series | pd.Index | pd.api.extensions.ExtensionArray):
        return _without_nan(value.tolist(), option.part(0))
    if kind_of(cls) in COLUMN_KINDS:
        from trilogue.values.tables.table_codec import as_arrow

        column = as_arrow(value)[0].column(0)
        return value if "time64[ns]" in str(column.type) else column.to_pylist()  # A `time` has no nanoseconds.
    return value


def plain_table(value: Any, cls: Any) -> Any:
    """Return an instance of a generic subclass, such as pandera's ``DataFrame[Schema](…)``, as a table of the class `cls`."""
    table = cls(value)
    return table.__finalize__(value) if hasattr(cls, "__finalize__") else table  # That keeps pandas' `attrs`.


def _without_nan(items: list[Any], hint: Hint) -> list[Any]:
    """pandas writes NaN for a missing value, even among texts."""
    return items if hint.option_for(float) else [None if type(one) is float and one != one else one for one in items]


def _plain_time(value: Any, hint: Hint) -> Any:
    if value != value:
        return None if type(None) in hint.by_class else value
    for cls, dtype in ((datetime, "M8[us]"), (date, "M8[D]"), (timedelta, "m8[us]")):
        if cls in hint.by_class and dtype[0] == value.dtype.kind:
            if (converted := value.astype(dtype)).astype(value.dtype) == value and type(converted.item()) is cls:
                return converted.item()
            raise Mismatch(f"a {cls.__name__} cannot hold {value} exactly: round it with `astype({dtype!r})`")
    return value
