"""What a restricted caller sees of a failed call's outcome. ``commits.calls.outcomes`` defines the format. Pure. Rules:

1. A *refusal* is meant for the caller, so it keeps its text and its attributes.
2. Any other error keeps only its classes, because its text may have a password or another user's data.
3. No error keeps its traceback, which quotes the error's causes too.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from trilogue.actors.protocol.errors import Forbidden, InvalidArguments, MessageTooLarge, TerminalError, TrilogueError

HIDDEN_TEXT: Final = "the call has failed, and only an operator can see why"
_ERROR: Final = b"\x02"
_LARGE: Final = _ERROR + b"\xdc"
_GROUP_FIELD: Final = 7
_NOTICE_FIELD: Final = 8
_TERMINAL, _INVALID, _OWN = (f"{cls.__module__}:{cls.__name__}" for cls in (TerminalError, InvalidArguments, TrilogueError))
_OWN_REFUSALS: Final = Forbidden.__name__, MessageTooLarge.__name__  # A failure's classes omit `Forbidden`.


def for_restricted(outcome: bytes) -> bytes:
    """Return the outcome that a restricted caller gets. A return value is unchanged."""
    if outcome[:1] != _ERROR or outcome[:2] == _LARGE:
        return outcome
    items: list[Any] = msgpack.unpackb(outcome[1:])
    type_name, _, traceback, classes = items[:4]
    if len(items) > _NOTICE_FIELD and type_name == "VersionMismatch":  # A notice of ``calls.large_calls``, and no error.
        return outcome
    group = items[_GROUP_FIELD] if len(items) > _GROUP_FIELD else None
    if not traceback and not classes:  # No exception is behind it, as after a cancellation.
        return outcome
    if _is_refusal(type_name, classes):
        items[2] = ""
    else:
        items = [type_name, HIDDEN_TEXT, "", classes, b"", *([None, None, [HIDDEN_TEXT, group[1]]] if group else ())]
    if group:
        items[_GROUP_FIELD] = [items[_GROUP_FIELD][0], [*map(for_restricted, group[1])]]
    return _ERROR + bytes(msgpack.packb(items))


def _is_refusal(type_name: str, classes: Sequence[str]) -> bool:
    return _TERMINAL in classes or _INVALID in classes or (_OWN in classes and type_name in _OWN_REFUSALS)
