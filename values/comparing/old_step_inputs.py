"""Compares a step's inputs with a digest of release 0.9.0.

- That digest is a CRC-32 of all constant arguments, followed by two for each other input, or field of a record: one of its
  place, and one of its contents. So an exempt constant cannot be told from the others.
- It depends on how the arguments were passed. So they are also tried by keyword, by position, and without their defaults.
- A record counts with all its fields that are not None. It is also tried without its defaults, which a deploy may have added.
- Only the places that both sides have are compared, and the variables that have taken the place of another input.
"""

from collections.abc import Collection, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.values.comparing.digests import UNSTORABLE, ContentsReader, checksum_of, record_fields, shortened
from trilogue.values.comparing.functions import FIELD_ITEMS_MAX, PARTS_MAX, StepInput, parameters_of
from trilogue.values.comparing.input_parts import Role
from trilogue.values.comparing.step_inputs import InputReader, ShapedReader
from trilogue.values.value_format import PRIMITIVES

_CRC_BYTES: Final = 4


class _Part(NamedTuple):
    label: str
    role: Role
    value: Any
    checksum: int | None  # None if the value does not count now.


def labels_that_differ(
    reader: InputReader, work: partial[Any], exempt: Collection[str], is_alone: bool, digest: bytes
) -> list[str] | None:
    """Return None if the inputs are equal. The list is empty if a constant argument differs."""
    head, *numbers = (int.from_bytes(digest[at : at + _CRC_BYTES]) for at in range(0, len(digest), _CRC_BYTES))
    recorded = dict(zip(numbers[::2], numbers[1::2], strict=True))
    for spelling in _spellings_of(work):
        present_head, present = _read(reader, spelling, is_alone)
        if present_head == head:
            labels = [one.label for one in _differing(recorded, present, reader)]
            return [one for one in labels if one not in exempt and one.partition(".")[0] not in exempt] or None
    return []


def _spellings_of(work: partial[Any]) -> Iterator[partial[Any]]:
    yield work
    names, _, defaults = parameters_of(work.func)
    if len(work.args) > len(names) or not work.keywords.keys().isdisjoint(names[: len(work.args)]):
        return
    bound = dict(zip(names, work.args, strict=False)) | work.keywords
    constants = {name: one for name, one in defaults.items() if type(one) in PRIMITIVES}
    own = {name: one for name, one in bound.items() if type(one) not in PRIMITIVES or constants.get(name, ...) != one}
    for passed in (bound, own) if len(own) < len(bound) else (bound,):
        for count in range(len(names) + 1):
            if passed.keys() >= {*names[:count]}:
                keywords = {name: one for name, one in passed.items() if name not in names[:count]}
                yield partial(work.func, *map(passed.get, names[:count]), **keywords)


def _read(reader: InputReader, work: partial[Any], is_alone: bool) -> tuple[int, dict[int, _Part]]:
    """Return the checksum of the constant arguments, and the parts by the checksums of their places."""
    values, constants, parts = ContentsReader(reader.resource_ids), list[Any](), dict[int, _Part]()
    for one in reader.inputs_of(work):
        is_actor, items = type(one.value) is reader.actor_class, values.items
        counts = not one.is_outside and (is_alone or not is_actor)
        read = _contents_of(one, reader, values, counts)
        if not one.is_argument or is_actor:
            reader.captured_items += values.items - items
        if one.is_argument and counts:
            constants += [(one.place,)] if one.place.endswith("'") else ()  # The name of a keyword.
            is_constant = "" in read and type(read[""][1]) in PRIMITIVES
            constants.append(shortened(read.pop("")[1]) if is_constant else ())
        for field, (value, contents) in read.items():
            checksum = None if contents is UNSTORABLE else checksum_of(contents)
            parts[crc32(ascii(one.place + field).encode())] = _Part(reader.label_of(one) + field, one.role, value, checksum)
    return crc32(ascii(constants).encode()), parts


def _contents_of(one: StepInput, reader: InputReader, values: ContentsReader, counts: bool) -> dict[str, tuple[Any, Any]]:
    """Return the input and its contents, or those of each field."""
    value, items_max = one.value, reader.items_max_for(one)
    fields = None if id(value) in reader.resource_ids else record_fields(value)
    if is_actor := type(value) is reader.actor_class:
        items_max = min(items_max, FIELD_ITEMS_MAX)
    elif fields is None or len(fields) > PARTS_MAX:
        return {"": (value, values.read(value, items_max) if counts else UNSTORABLE)}
    else:
        counts = counts and not reader.is_client(value, fields)
    read = {f".{name}": (held, values.read(held, items_max) if counts else UNSTORABLE) for name, held in (fields or {}).items()}
    if is_actor:
        return read
    if not counts or any(contents is UNSTORABLE for _, contents in read.values()):
        return dict.fromkeys(["", *read], (None, UNSTORABLE))
    return {"": (None, [type(value).__name__]), **read}


def _differing(recorded: dict[int, int], present: dict[int, _Part], reader: InputReader) -> Iterator[_Part]:
    gone, added = [checksum for place, checksum in recorded.items() if place not in present], list[_Part]()
    for place, one in present.items():
        if one.checksum in (None, recorded.get(place)):
            continue
        if place in recorded:
            if checksum_of(ShapedReader(reader.resource_ids).read(one.value)) != recorded[place] or one.value is None:
                yield one
        elif one.checksum in gone:
            gone.remove(one.checksum)
        elif one.role in (Role.VARIABLE, Role.INNER):
            added.append(one)
    yield from added if gone else ()
