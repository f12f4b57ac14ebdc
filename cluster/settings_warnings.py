"""Warnings about settings that are accepted, but are probably a mistake."""

from trilogue.actors.protocol.caller_warnings import warn_caller


class SettingsWarning(UserWarning):
    """A setting is accepted, but is probably not what the user wants."""


def warn(message: str, category: type[SettingsWarning] = SettingsWarning) -> None:
    """Issue a warning, attributed to the first caller outside this package."""
    warn_caller(message, category)
