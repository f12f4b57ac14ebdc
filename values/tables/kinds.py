"""Recognizes tables without importing their libraries. A table's *kind* is the public name of its class."""

import importlib
import sys
from typing import Any, Final, Generic

from trilogue.values.value_format import BadValue

FRAME_KINDS: Final = ("pandas.DataFrame", "polars.DataFrame", "pyarrow.Table", "pyarrow.RecordBatch")
PANDAS_ARRAY: Final = "pandas.api.extensions.ExtensionArray"
COLUMN_KINDS: Final = ("pandas.Series", PANDAS_ARRAY, "polars.Series", "pyarrow.ChunkedArray", "pyarrow.Array")
KINDS: Final = (*FRAME_KINDS, *COLUMN_KINDS)
LIBRARY_PREFIXES: Final = frozenset(kind[:6] for kind in KINDS)
"""`cls.__module__[:6] in LIBRARY_PREFIXES` rules out most classes without a function call."""


def kind_of(cls: type) -> str:
    """Return the kind of a class, or "" if it is no table. Subclasses from other packages are no tables."""
    if cls.__module__[:6] not in LIBRARY_PREFIXES or issubclass(cls, tuple):  # `itertuples` gives its rows any name.
        return ""
    package = cls.__module__.partition(".")[0]
    if package == "pyarrow" and issubclass(cls, sys.modules[package].Array):
        return "pyarrow.Array"
    if package == "pandas" and issubclass(cls, sys.modules[package].api.extensions.ExtensionArray):
        return PANDAS_ARRAY
    return kind if (kind := f"{package}.{cls.__name__}") in KINDS else ""


def annotated_table(cls: type) -> type | None:
    """Return the class of table that a generic subclass stands for, such as pandera's `DataFrame`. Otherwise return None."""
    return next((base for base in cls.__mro__[1:] if kind_of(base)), None) if Generic in cls.__mro__ else None


def library(name: str) -> Any:
    """Return a module that is not among the dependencies, or raise `BadValue`."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise BadValue(f"the value needs {name}, which this process cannot import: run `pip install {name}`") from None


def refused_column(name: Any, why: str) -> BadValue:
    column = "the column" if name is None or name == "" else f"the column {name!r:.100}"
    return BadValue(f"{column} cannot be stored: {why}")
