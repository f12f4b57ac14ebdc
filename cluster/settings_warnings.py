"""Warnings about settings that are accepted, but are probably a mistake."""

from __future__ import annotations

import inspect
import warnings


class SettingsWarning(UserWarning):
    """A setting is accepted, but is probably not what the user wants."""


class UnitWarning(SettingsWarning):
    """A number without a unit is so small that a larger unit was probably meant."""


def warn(message: str, category: type[SettingsWarning] = UnitWarning) -> None:
    """Issue a warning, attributed to the first caller outside this package."""
    # The public way, `skip_file_prefixes`, needs Python 3.12.
    frame = inspect.currentframe()
    level = 1
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("trilogue."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, category, stacklevel=level)
