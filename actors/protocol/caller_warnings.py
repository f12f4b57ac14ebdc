"""Warnings that point at the user's own line."""

import inspect
import warnings


def warn_caller(message: str, category: type[Warning]) -> None:
    # `skip_file_prefixes` goes by paths, and the subpackages of an editable installation have no common one.
    frame = inspect.currentframe()
    level = 1
    while frame is not None and _is_internal(str(frame.f_globals.get("__name__"))):
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)


def _is_internal(module: str) -> bool:
    # `dataclasses.replace` calls our constructors for the user, so the warning skips its stack frame too.
    return module.startswith("trilogue.") or module == "dataclasses"
