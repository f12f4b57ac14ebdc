"""Describes the encoded arguments of a call. Equal dicts or tables may be encoded differently, so those need their contents."""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

from trilogue.values.codec import ValueCodec
from trilogue.values.comparing.digests import ContentsReader, packed
from trilogue.values.comparing.previews import preview_of
from trilogue.values.secret_marks import may_have_secrets
from trilogue.values.value_format import PRIMITIVES, TABLE, BadValue, Mark, Memory, pack_exact, split

_UNTYPED: Final = ValueCodec(Any)
_TABLE: Final = pack_exact(TABLE)
_PAIRS: Final = pack_exact("pairs")


def describe(arguments: Mapping[str, bytes | str]) -> tuple[bytes, str]:
    """Return a digest of the arguments' contents, or b"" if they have only one encoding, and a preview."""
    stored = {name: _split(value) for name, value in arguments.items()}
    preview = preview_of((name, ... if may_have_secrets(mark) else data) for name, (data, mark) in stored.items())
    if not any(_has_order(data) or (mark is not None and _has_layout(mark)) for data, mark in stored.values()):
        return b"", preview
    contents = [(name, _contents_of(*stored[name])) for name in sorted(stored)]
    return blake2b(packed(contents), digest_size=8).digest(), preview


def _split(value: bytes | str) -> tuple[Any, Mark]:
    with suppress(Exception):  # JSON text and the reference to large arguments stand for themselves.
        if type(value) is bytes:
            return split(value)
    return value, None


def _has_order(data: Any) -> bool:
    if type(data) is dict:
        return len(data) > 1 or _has_order([*data.values()])
    return type(data) is list and not PRIMITIVES.issuperset(map(type, data)) and any(map(_has_order, data))


def _has_layout(mark: Mark) -> bool:
    return _TABLE in (flat := pack_exact(mark)) or _PAIRS in flat


def _contents_of(data: Any, mark: Mark) -> Any:
    if mark is not None:
        with suppress(BadValue):  # Only its parameter's hint may be able to load it.
            reader = ContentsReader()
            contents = reader.read(_UNTYPED.decode(data, mark, Memory()))
            if not reader.has_gaps:
                return contents
    return ContentsReader().read(data)
