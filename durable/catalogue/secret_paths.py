"""Masks the secrets of values that were stored without marks, by the hints of their class's newest code. Pure."""

from collections.abc import Mapping
from typing import Any, Final, Literal

from trilogue.values.value_format import MASK

ITEMS: Final = "*"
STATE: Final = ""
RESULT: Final = "return"  # No parameter can have this name.

type Paths = Literal[True] | dict[str, Paths]
"""True for all of a value, or else the paths within its fields, its numbered items, or all its `ITEMS`."""
type ClassSecrets = Mapping[str, Any]
"""The `Paths` of the `STATE`, and those of each method, whose fields are its parameters and its `RESULT`."""


def hidden(value: Any, paths: Paths | None) -> Any:
    if not paths or value is None:
        return value
    if paths is True:
        return MASK
    if type(value) is dict:
        return {key: hidden(item, paths.get(key) or paths.get(ITEMS)) for key, item in value.items()}
    if type(value) is list:
        return [hidden(item, paths.get(str(at)) or paths.get(ITEMS)) for at, item in enumerate(value)]
    return value


def hide_shown(shown: dict[str, Any] | None, paths: Paths | None) -> None:
    if shown is not None and "json" in shown:
        shown["json"] = hidden(shown["json"], paths)


def hide_in_call(call: Mapping[str, Any], secrets: ClassSecrets) -> None:
    """Mask the arguments and any result of a described call or schedule in place."""
    if paths := secrets.get(call["method"] or ITEMS):
        for name, shown in (*call["arguments"].items(), (RESULT, call.get("result"))):
            hide_shown(shown, paths.get(name))
