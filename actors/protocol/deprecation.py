"""Deprecation notices for Python callers. A deprecated name keeps working in every later release."""

from __future__ import annotations

import inspect
import warnings


def warn_deprecated(what: str, advice: str) -> None:
    """Emit a one-line warning that is attributed to the first caller outside this package.

    The category is `FutureWarning`, because Python hides a `DeprecationWarning` everywhere except in `__main__`.
    """
    frame = inspect.currentframe()
    level = 1
    while frame is not None and _is_internal(str(frame.f_globals.get("__name__"))):
        frame = frame.f_back
        level += 1
    warnings.warn(f"{what} is deprecated: {advice}", FutureWarning, stacklevel=level)


def _is_internal(module: str) -> bool:
    # `dataclasses.replace` calls our constructors for the user, so the warning skips its stack frame too.
    return module.startswith("trilogue.") or module == "dataclasses"
