"""Compares the inputs of two requests of a step by their *parts*, which is how a digest keeps them. Pure.

- Parts with one label are compared with each other. A label is the name of a parameter, a keyword or a variable.
- If as many parameters are gone as are new, they were renamed, and are compared in their order.
- Any other part needs a part with equal contents on the other side. So a variable may be renamed, or become an argument.

For example, ``lambda: pay(net)`` equals ``lambda: pay(gross)`` and ``pay, gross`` only if both variables are equal.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

NO_CONTENTS: Final = -1
"""The checksum of a client, or of anything else that does not count."""


class Role(IntEnum):
    """How the function gets an input, which decides what it means if only one side has its label. These are stored."""

    ARGUMENT = 0
    KEYWORD = 1  # It goes to ``**keywords``, so its name is a part of its value.
    VARIABLE = 2
    INNER = 3  # A local function's default, or what a captured function holds. Only an exchange of those is a difference.
    OPTIONAL = 4  # An argument that equals its default or the step's key, or the instance of a method. It needs no partner.
    DEFAULT = 5  # The same for a default that is not passed. It belongs to the function's code, so two are not compared.
    LITERAL = 6  # A constant or a module's variable that a lambda names. It has no label, and is only a partner.
    ACTOR = 7  # Only the fields that both sides have are compared.
    EXEMPT = 8


_PASSED: Final = frozenset({Role.ARGUMENT, Role.KEYWORD, Role.OPTIONAL, Role.DEFAULT})
_NEEDING_PARTNERS: Final = frozenset({Role.ARGUMENT, Role.KEYWORD, Role.VARIABLE, Role.INNER})


class InputPart(NamedTuple):
    """One input. The order of the fields is the stored format."""

    label: str
    role: int
    checksum: int | None  # None if the step changes the input, or may yet do so.
    shown: str = ""
    is_constant: bool = True
    fields: Mapping[str, Sequence[Any]] | None = None  # A record's {field: (checksum or None, shown)}. "" is its class.


class Change(NamedTuple):
    """An input that differs, as it is shown on each side. A side that lacks the input has None."""

    label: str
    recorded: str | None
    present: str | None


def changes_between(recorded: Sequence[InputPart], present: Sequence[InputPart]) -> list[Change]:
    by_label = {one.label: one for one in recorded if one.label}
    labels = {one.label for one in present if one.label}
    pairs = [(by_label[one.label], one) for one in present if one.label in by_label]
    gone = [one for one in recorded if one.label not in labels]
    added = [one for one in present if one.label not in by_label]
    former, renamed = ([one for one in side if one.role == Role.ARGUMENT] for side in (gone, added))
    if len(former) == len(renamed):
        pairs += zip(former, renamed, strict=True)
        gone, added = ([one for one in side if one.role != Role.ARGUMENT] for side in (gone, added))
    lost, new = _without_partners(gone, added), _without_partners(added, gone)
    for _ in (one for one in gone if one.checksum is None and one.role in _NEEDING_PARTNERS):
        if (changing := next((one for one in new if not one.is_constant), None)) is not None:
            new.remove(changing)  # It may be the log that the step has changed, under another name.
    if not (lost and new):
        lost, new = ([one for one in side if one.role != Role.INNER] for side in (lost, new))
    changes = [change for pair in pairs for change in _changes_in(*pair)]
    return changes + [Change(one.label, one.shown, None) for one in lost] + [Change(one.label, None, one.shown) for one in new]


def _changes_in(recorded: InputPart, present: InputPart) -> Iterator[Change]:
    checksums, roles = {recorded.checksum, present.checksum}, {recorded.role, present.role}
    if None in checksums or roles == {Role.DEFAULT} or (Role.ACTOR in roles and len(roles) > 1):
        return
    is_certain = roles <= _PASSED and (recorded.is_constant or present.is_constant or Role.DEFAULT in roles)
    if NO_CONTENTS in checksums and not is_certain:
        return  # Whether such a value counts may depend on the worker, or on how much the attempt has read.
    if recorded.fields is not None and present.fields is not None:
        absent = (None, "") if Role.ACTOR in roles else (NO_CONTENTS, "<default>")
        for name in {**recorded.fields, **present.fields}:
            (old, was), (new, now) = recorded.fields.get(name, absent), present.fields.get(name, absent)
            if old != new and None not in (old, new):
                yield Change(f"{present.label}.{name}".removesuffix("."), was, now)
    elif len(checksums) > 1:
        yield Change(present.label, recorded.shown, present.shown)


def _without_partners(parts: Sequence[InputPart], others: Sequence[InputPart]) -> list[InputPart]:
    """Return those parts that need a partner among the others, and find none. An argument is no partner of an argument."""
    literals = {one.checksum for one in others if one.role == Role.LITERAL}
    partners = Counter((one.checksum, one.role in _PASSED) for one in others)
    left = []
    for one in parts:
        is_passed = one.role in _PASSED
        if one.role not in _NEEDING_PARTNERS or one.checksum is None or (one.checksum == NO_CONTENTS and not is_passed):
            continue
        if found := next((key for key in ((one.checksum, False), (one.checksum, not is_passed)) if partners[key]), None):
            partners[found] -= 1
        elif one.checksum not in literals:
            left.append(one)
    return left
