"""Shows the beginning of a value in an error. A preview is stored, so it is short, and leaves out what looks like a secret."""

import re
from collections import deque
from collections.abc import Iterable
from enum import Enum
from itertools import islice
from typing import Any, Final

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.digests import record_fields
from trilogue.values.scalars import SCALARS

PREVIEW_CHARACTERS_MAX: Final = 100
TEXT_CHARACTERS_MAX: Final = 40
ITEMS_MAX: Final = 6
DEPTH_MAX: Final = 3
_HIDDEN: Final = "<hidden>"
_SECRET_NAME: Final = re.compile(
    r"passw|pwd|secret|token|credential|auth(?!or(?!i))|cookie|(api|access|private).?key|card", re.I
)
# A URL may have a password or a signed query. The other patterns are the beginnings of common keys and tokens.
_SECRET_TEXT: Final = re.compile(
    r"(?<=://).*|(?<=\b[Bb]earer ).*|(?<=\bBasic ).*|\b(?:[srp]k[-_]|gh[a-z]_|xox|eyJ|AKIA).*", re.S
)


def preview_of(named: Iterable[tuple[str, Any]]) -> str:
    """Show these values, with their names if they have any."""
    return joined((name, _shown(value, name, 0)) for name, value in named)


def shown_value(value: Any, name: str) -> str:
    """Show one value. Its name only tells whether it is a secret."""
    return _cut(_shown(value, name, 0))


def joined(named: Iterable[tuple[str, str]]) -> str:
    """Join values that are shown already."""
    text = ""
    for name, shown in named:
        text += f"{', ' if text else ''}{name}{'=' if name else ''}{shown}"
        if len(text) > PREVIEW_CHARACTERS_MAX:
            return _cut(text)
    return text


def _cut(text: str) -> str:
    return text if len(text) <= PREVIEW_CHARACTERS_MAX else f"{text[: PREVIEW_CHARACTERS_MAX - 1]}…"


def visible_fields(record: Any) -> dict[str, Any]:
    """Return the fields of a record that its `repr` shows."""
    cls = type(record)
    declared = getattr(cls, "__dataclass_fields__", None) or getattr(cls, "model_fields", {})
    return {name: one for name, one in (record_fields(record) or {}).items() if getattr(declared.get(name), "repr", True)}


def is_secret_name(name: str) -> bool:
    """Return whether a preview hides the value of a parameter or a field with this name."""
    return _SECRET_NAME.search(name) is not None


def _shown(value: Any, name: str, depth: int) -> str:
    cls: Any = type(value)
    if value is ...:
        return "…"
    if value is None or cls is bool:
        return repr(value)
    if is_secret_name(name):
        return _HIDDEN
    if cls is int:
        return str(value) if value.bit_length() <= 3 * TEXT_CHARACTERS_MAX else "<int>"
    if cls is float:
        return repr(value)
    if issubclass(cls, Enum):
        return f"{cls.__name__}.{value.name}"
    if issubclass(cls, str):
        return repr(_shortened(value))
    if issubclass(cls, bytes | bytearray):
        return f"<{len(value):,} bytes>"
    if cls in SCALARS or (cls.__module__ == "numpy" and getattr(value, "shape", None) == ()):
        return _shortened(str(value))
    return _shown_parts(value, cls, depth + 1) if depth < DEPTH_MAX else "…"


def _shown_parts(value: Any, cls: type, depth: int) -> str:
    if cls in DURABLE_CLASSES or issubclass(cls, set | frozenset):  # Reading the one has a cost, and the other has no order.
        return f"<{cls.__name__} of {len(value):,}>"
    if issubclass(cls, dict):
        pairs = [*islice(value.items(), ITEMS_MAX)]
        items = [f"{_shown(key, '', depth)}: {_shown(one, key if type(key) is str else '', depth)}" for key, one in pairs]
        return f"{{{_joined(items, len(value))}}}"
    fields = dict(zip(value._fields, value, strict=True)) if issubclass(cls, tuple) and hasattr(cls, "_fields") else None
    if named := [*(fields or visible_fields(value)).items()]:
        return (
            f"{cls.__name__}({_joined([f'{name}={_shown(one, name, depth)}' for name, one in named[:ITEMS_MAX]], len(named))})"
        )
    if issubclass(cls, list | tuple | deque):
        return f"[{_joined([_shown(one, '', depth) for one in [*islice(value, ITEMS_MAX)]], len(value))}]"
    return f"<{cls.__name__}>"


def _joined(items: list[str], count: int) -> str:
    return ", ".join(items if len(items) == count else [*items, f"… {count:,} in all"])


def _shortened(text: str) -> str:
    start = _SECRET_TEXT.sub("…", text[:TEXT_CHARACTERS_MAX])
    return start if len(text) <= TEXT_CHARACTERS_MAX or start.endswith("…") else f"{start}…"
