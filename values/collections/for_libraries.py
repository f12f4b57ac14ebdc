"""Makes pandas, Polars, Arrow and numpy treat a durable collection as the `list` or `dict` that it replaces, or raise.

Each function implements an attribute that these libraries look up. Their Python code only asks `isinstance`, and takes any
other mapping for a sequence of its keys, or for nothing. The remedies that would not need the asker's frame do harm:

- As a real subclass, a collection would look empty to code in C.
- A `__class__` that is `list` for everyone would break programs that convert whatever is no `list` before they serialize it.
- An `__array__` that raises would break pandas' `rename`.

Polars' Rust code has no hook for a list within a cell. It keeps that list whole, in a column of the type `Object`.
"""

import sys
from typing import Any, Final

# Polars' other modules accept or refuse a durable collection as it is. Some would misread it if they took it for a plain one.
_LIBRARY_PREFIXES: Final = ("pandas.", "numpy.", "polars.convert.normalize", "polars._utils.construction.series")
JSON_REFUSAL: Final = "refusal for pandas"
"""The name of the attribute that `json_refusal` implements. pandas skips names with a leading underscore."""


def apparent_class(collection: Any) -> Any:
    """Implement `__class__`, which `isinstance` consults. All code but the libraries' own gets the real class."""
    asker = sys._getframe().f_back
    is_library = asker is not None and str(asker.f_globals.get("__name__")).startswith(_LIBRARY_PREFIXES)
    return collection._plain if is_library else type(collection)


def array_struct(mapping: Any) -> Any:
    """Implement `__array_struct__`, so that a mapping is one object to numpy."""
    return _as_cell(mapping).__array_struct__


def arrow_array(mapping: Any, type: Any = None) -> Any:
    """Implement `__arrow_array__`. Otherwise Arrow would read a mapping as a sequence, by the keys 0, 1, 2 and so on."""
    return sys.modules["pyarrow"].array(mapping._plain_copy(), type)


def json_dict(self: Any) -> Any:
    """Implement `toDict`, which pandas' JSON writer calls. It would write `null` in the place of an exception."""
    try:
        return self._plain_copy()
    except Exception as error:
        return {"": _as_cell(error)}


def attribute_names(collection: Any) -> list[str]:
    """Implement `__dir__`. The default would list the attributes of the `apparent_class`."""
    return dir(type(collection))


def json_refusal(_: Any) -> Any:
    """Implement the only public data attribute of a list, so that pandas' JSON writer raises `TypeError`.

    That writer has no hook for sequences. Without a `default_handler`, it writes an object's public attributes and ignores
    their exceptions. But it refuses an array without dimensions, and quotes it.
    """
    return _as_cell("a DurableList in a cell: convert it with list(...), or pass default_handler=list to to_json")


def _as_cell(value: Any) -> Any:
    """Return an array without dimensions that holds the value."""
    if (np := sys.modules.get("numpy")) is None:
        raise AttributeError("this attribute exists only while numpy is loaded")
    cell = np.empty((), object)
    cell[()] = value
    return cell
