"""Decides whether a JSON object is a record, or a *wrapper* around an array of records, as in `{"messages": […]}`. Rules:

1. If the user has named the array, the objects that have it are wrappers, and all others are records, as are
   the elements of that array.
2. An object without an array of objects with bodies is a record, unless it has the array `messages` and lacks a body.
3. An object with a body is a record. It is *doubtful* if its array looks like messages too.
4. An object with only some members of the body, such as a channel's `id`, is a wrapper if its array plainly has the messages.
   Otherwise it is a record, which is doubtful unless its array only repeats its own members.
5. An object without a body is a wrapper. If it has several arrays with bodies, one of them must be `messages`.
   It is a doubtful record if it looks like a message with only attachments.
6. The objects of one *series*, which is a file or an array, are of one kind. So one plain record settles the doubtful ones.
   A series is refused if it has both kinds, or only doubtful records.
7. The files of a folder may differ in kind, unless a wrapper's array may be attachments.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from trilogue.cluster.importing.columns import MESSAGES, Columns
from trilogue.cluster.importing.findings import short

_OF_ONE_MESSAGE: Final = frozenset({"sent_at", "sent_at_us", "seq"})
ARRAYS_SHOWN_MAX: Final = 5


class TwoReadings(ValueError):
    """Only the user can tell where the messages of a series are. The message names the option."""

    def __init__(self, cause: str, keys: Iterable[str]) -> None:
        options = " or ".join(f"--column {MESSAGES}={key[:60]}" for key in [*keys][:ARRAYS_SHOWN_MAX])
        super().__init__(
            f"{cause}: add {options} to import the objects in that array, or --column {MESSAGES}= to import the outer objects"
        )


@dataclass(slots=True)
class ArrayOutline:
    """What the elements of an array have in them."""

    length: int = 0
    fields: set[str] = field(default_factory=set)  # The fields of the objects that have a body, or a part of one.
    begins_with_body: bool = False

    def add(self, element: Any, columns: Columns) -> None:
        """Take note of the next element."""
        if isinstance(element, dict) and columns.body_among(found := columns.fields_in(tuple(element))):
            self.fields |= found
            self.begins_with_body |= not self.length
        self.length += 1


class _Verdict(NamedTuple):
    """`key` is the array of a wrapper. `doubt` is the array that makes a record doubtful."""

    key: str | None = None
    doubt: str | None = None
    may_be_empty_wrapper: bool = False  # Such a record settles no doubt.
    may_be_message: bool = False  # True for a wrapper that may be a message with only attachments.


class InputForms:
    """What the outermost objects of all files of an input have been (rule 7)."""

    def __init__(self) -> None:
        self._has_records = False
        self._unsure: str | None = None

    def see(self, verdict: _Verdict) -> None:
        """Take note of an object. Raises `TwoReadings`."""
        self._has_records |= verdict.key is None
        if verdict.may_be_message:
            self._unsure = verdict.key
        if self._has_records and self._unsure is not None:
            raise _mixed(self._unsure)


def _mixed(key: str) -> TwoReadings:
    return TwoReadings(f"some objects look like messages, and others only hold messages in {short(key)}", [key])


class ObjectSeries:
    """Judges the objects of one series. Only in a file's outermost series may an array have any name."""

    def __init__(self, columns: Columns, forms: InputForms, *, is_outermost: bool, is_wrapped: bool = False) -> None:
        self._is_wrapped = is_wrapped
        self._forms = forms
        self._columns = columns
        self._is_outermost = is_outermost
        self._wrapped: str | None = None
        self._doubted: str | None = None
        self._has_records = False
        self._has_plain_record = False

    def array_of(self, value: Mapping[str, Any], outlines: Mapping[str, ArrayOutline] | None = None) -> str | None:
        """Return the key of the array if the next object is a wrapper, or else None. Raises `TwoReadings`.

        The `outlines` stand for the arrays of an object that is too large to be in memory.
        """
        arrays = [key for key, one in value.items() if isinstance(one, list)]
        if self._columns.array is not None:
            return None if self._is_wrapped else self._columns.named_array(arrays)
        if not self._is_outermost:
            arrays = [MESSAGES] if MESSAGES in arrays else []
        verdict = _Verdict()
        if arrays:
            own = self._columns.columns_of_body(tuple(value))
            found = {key: (outlines or {}).get(key) or self._outline(value[key]) for key in arrays if key not in own}
            verdict = self._judge(self._columns.fields_in(tuple(value)), found)
        if verdict.key is not None:
            self._wrapped = verdict.key
        else:
            self._has_records = True
            self._has_plain_record |= verdict.doubt is None and not verdict.may_be_empty_wrapper
            self._doubted = verdict.doubt if self._doubted is None else self._doubted
        if self._is_outermost:
            self._forms.see(verdict)
        if self._wrapped is not None and self._has_records:
            raise _mixed(self._wrapped)
        return verdict.key

    def end(self) -> None:
        """Raise `TwoReadings` if the series had only doubtful records."""
        if self._doubted is not None and not self._has_plain_record:
            raise TwoReadings(f"both an object and its array {short(self._doubted)} look like messages", [self._doubted])

    def _outline(self, elements: list[Any]) -> ArrayOutline:
        outline = ArrayOutline()
        for element in elements:
            outline.add(element, self._columns)
        return outline

    def _judge(self, own: frozenset[str], arrays: Mapping[str, ArrayOutline]) -> _Verdict:
        filled = {key: one for key, one in arrays.items() if one.fields}
        body = self._columns.body_among(own)
        if body and len(body) >= len(self._columns.members):
            rivals = (key for key, one in filled.items() if key == MESSAGES or "sender" in one.fields - own)
            is_empty = any(not one.length and (key == MESSAGES or "sender" not in own) for key, one in arrays.items())
            return _Verdict(doubt=next(rivals, None), may_be_empty_wrapper=is_empty)
        if not filled:
            if MESSAGES not in arrays or (body and (arrays[MESSAGES].length or "sender" in own or self._has_records)):
                return _Verdict()
            return _Verdict(MESSAGES)
        keys = [MESSAGES] if MESSAGES in filled else [*filled]
        if not any(self._has_messages(key, filled[key], own) for key in keys):
            rivals = (key for key in keys if _is_plain(key, filled[key]) or self._columns.body_among(filled[key].fields - own))
            return _Verdict(doubt=next(rivals, None))
        if len(keys) > 1 or (MESSAGES in arrays and keys != [MESSAGES]):
            keys += [MESSAGES] * (MESSAGES in arrays)
            raise TwoReadings("an object has several arrays that may hold the messages", keys)
        return _Verdict(keys[0], may_be_message=not _is_plain(keys[0], filled[keys[0]]))

    def _has_messages(self, key: str, array: ArrayOutline, own: frozenset[str]) -> bool:
        """Return whether the array has the messages, if its object has the fields `own`, and lacks a whole body."""
        is_plain = _is_plain(key, array)
        if self._columns.body_among(own):
            return is_plain and "sender" not in own & array.fields and bool(self._columns.body_among(array.fields - own))
        # A message may have only attachments.
        is_message = bool(own & _OF_ONE_MESSAGE - array.fields) or (self._has_records and "sender" in own)
        return is_plain or (array.begins_with_body and not is_message)


def _is_plain(key: str, array: ArrayOutline) -> bool:
    """Return whether an array with bodies is unlike a message's attachments."""
    return key == MESSAGES or "sender" in array.fields
