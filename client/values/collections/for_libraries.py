"""Makes pandas and numpy treat a durable collection as the `list` or `dict` that it replaces.

Both take any mapping that is no `dict` for a sequence of its keys, without an error. Two other remedies do harm. As a real
subclass, a collection would look empty to code in C. An `__array__` that raises would break pandas' `rename`.
"""

from __future__ import annotations

import sys
from typing import Any


def apparent_class(collection: Any) -> Any:
    """Implement `__class__`, which `isinstance` consults. All code but pandas' own gets the real class."""
    asker = sys._getframe().f_back
    is_pandas = asker is not None and str(asker.f_globals.get("__name__")).startswith("pandas.")
    return collection._plain if is_pandas else type(collection)


def array_struct(mapping: Any) -> Any:
    """Implement `__array_struct__`, so that a mapping is one object to numpy."""
    if (np := sys.modules.get("numpy")) is None:
        raise AttributeError("__array_struct__")
    cell = np.empty((), object)
    cell[()] = mapping
    return cell.__array_struct__
