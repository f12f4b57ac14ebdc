"""Decides which of a model's "before" validators have not yet seen its stored data. Only those may convert the data.

A validator is identified by its name, which survives edits and Python upgrades. The detail of a stored model has these keys:

    seen    the names of the validators that its class had
    former  the names of validators that earlier versions of the class had. A rollback must not make them look new
    stamp   a checksum of the validators' bytecode. While it is equal, none of them runs. A detail may have only this
"""

from typing import Any, Final
from zlib import crc32

from trilogue.values.type_hints.models import RecordSchema

_NO_VALIDATORS: Final = crc32(b"[]")
_UNNAMED: Final = "*"
"""Stands for the validators behind a stamp."""


def unseen_upgrades(record: RecordSchema, detail: dict[str, Any]) -> list[str]:
    """Return the names of the validators that were added to the class after the data was stored."""
    seen, former = _seen(detail), detail.get("former", ())
    if "undeclared" in detail or _UNNAMED in former or any(name not in record.upgrades for name in seen):
        return []  # A validator that looks new may be one of these under another name.
    return [name for name in record.upgrades if name not in seen and name not in former]


def former_upgrades(record: RecordSchema, detail: dict[str, Any]) -> list[str]:
    """Return the names of the validators that have seen the data, but that the class lacks."""
    names = dict.fromkeys([*detail.get("former", ()), *_seen(detail)])
    return [name for name in names if name not in record.upgrades and not (name == _UNNAMED and record.upgrades)]


def _seen(detail: dict[str, Any]) -> list[str]:
    seen: list[str] = detail.get("seen", [] if detail.get("stamp", _NO_VALIDATORS) == _NO_VALIDATORS else [_UNNAMED])
    return seen


def has_stamp(mark: Any) -> bool:
    """Whether a stored value contains a model that its "before" validators have seen."""
    if mark is None:
        return False
    _, detail, marks = mark
    if type(detail) is dict and (_seen(detail) or "former" in detail or "undeclared" in detail):
        return True
    return any(has_stamp(one) for table in (marks if type(marks) is list else [marks]) for one in (table or {}).values())
