"""Proves that a new state can be loaded, by decoding only the fields that differ from those of a state that was loaded.

This holds only where no field's decoding depends on another field: in a dict, and in a class without code of its own.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from trilogue.values.decoder import Decoder
from trilogue.values.large.large_fields import entries_of
from trilogue.values.type_hints.hints import ANY, Hint, is_record
from trilogue.values.type_hints.models import record_of
from trilogue.values.value_format import ARRAY, BIN32, Mark, Memory, unpack_plain

type ExtHook = Callable[[int, bytes], Any]


def loads_like(kind: type, loaded: bytes, root: bytes, memory: Memory, ext_hook: ExtHook = msgpack.ExtType) -> bool:
    """Return true if `root` can be loaded as a `kind`, given that `loaded` could. If not, only a full load can tell."""
    try:
        hints = None if kind is dict else _independent_hints(kind)
        (form, former), (new_form, fields) = _fields_of(loaded, kind is dict), _fields_of(root, kind is dict)
        if form != new_form or (hints is not None and not hints.keys() == former.keys() == fields.keys()):
            return False
        for name, (span, mark) in fields.items():
            packed = memoryview(root)[span.start : span.stop]
            old_span, old_mark = former.get(name, (range(0), None))
            hint, is_alike = ANY if hints is None else hints[name], len(old_span) == len(span) and old_mark == mark
            if is_alike and (_is_unchecked_array(packed, mark, hint) or loaded.startswith(packed, old_span.start)):
                continue
            if 2 * len(span) > len(root):  # A full load copies a large array less often.
                return False
            Decoder(memory).decode(msgpack.unpackb(packed, strict_map_key=False, ext_hook=ext_hook), mark, hint)
    except Exception:  # The full load reports the error.
        return False
    return True


def _is_unchecked_array(packed: memoryview, mark: Mark, hint: Hint) -> bool:
    """Whether the value is an array of which any bytes can be loaded."""
    is_checked = hint.checks or hint.literals or hint.is_custom or hint.has_validators
    return packed[0] == BIN32[0] and mark is not None and mark[0] == ARRAY and not is_checked


def _independent_hints(kind: type) -> dict[str, Hint]:
    record = record_of(kind, kind, True) if is_record(kind) else None
    if record is None or not record.is_simple or record.has_validators or record.unresolved:
        raise TypeError
    return record.hints


def _fields_of(packed: bytes, is_dict: bool) -> tuple[Any, dict[Any, tuple[range, Mark]]]:
    """Return what the root's mark says of the root itself, and the span and the mark of each field. Raises for other forms."""
    mark, entries = entries_of(packed)
    tag, detail, marks = mark or (None, None, None)
    names = [unpack_plain(key) for key, _ in entries]
    key_marks, marks = marks if is_dict and marks else (None, marks)
    places: list[Any] = [*range(len(names))] if is_dict else names
    marks = marks or {}
    if key_marks or tag not in (None, "dict") or not marks.keys() <= {*places} or {*map(type, names)} - {str}:
        raise TypeError
    fields = zip(names, places, entries, strict=True)
    return (tag, detail), {name: (span, marks.get(place)) for name, place, (_, span) in fields}
