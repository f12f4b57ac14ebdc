"""Tells a program that uses a removed attribute of a client what to use instead."""

from typing import Any, Final

_UNREAD_COUNTS: Final = "call `unread_counts(member, read={})`, and use `unread` and `unread_capped` of each room's count"
_STEPS: Final = {
    "badges": _UNREAD_COUNTS.format("…"),
    "unread": _UNREAD_COUNTS.format('[Prefix("")]'),
    "conflicts": "call `flush` after opening, which raises the errors of the messages in the outbox file",
}


def missing_attribute(client: object, name: str) -> Any:
    """Serve as a client's `__getattr__`. Raises `AttributeError`, with the upgrade step if `name` was removed."""
    if name in _STEPS:
        raise AttributeError(f"{type(client).__name__}.{name} is removed: {_STEPS[name]}")
    return object.__getattribute__(client, name)  # This raises the usual error, or the one that a property has raised.
