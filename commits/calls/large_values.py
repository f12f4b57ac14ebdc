"""The forms in which a call or an outcome refers to a *large value*, which ``value_store`` keeps in pieces. Pure.

A *reference* is the value's SHA-256 digest and its size, so equal calls have equal bodies.

    call      The value is the msgpack map of all arguments. In the body, that map has the single entry `LARGE_ARGUMENTS`. No
              parameter can have this name.
    outcome   The value is the whole outcome. In its place stands a `Failure` that begins with `LARGE` and ends with the
              reference.

A call's large value is split into its arguments while it is read, which spares a copy.
"""

from collections.abc import Sequence
from functools import reduce
from hashlib import sha256
from io import BytesIO
from typing import Final, NamedTuple

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.runtime.huge_pages import buffer_of
from trilogue.commits.calls.call_messages import Arguments, CallMessage, pack_call, unpack_call
from trilogue.commits.calls.outcomes import LARGE, Failure

LARGE_ARGUMENTS: Final = "<large arguments: upgrade trilogue>"
DIGEST_BYTES: Final = 32
REF_BYTES: Final = DIGEST_BYTES + 4
REF_PADDING: Final = b"\0"  # It follows the reference in a call that continues another (``continuations``).
_BIN32: Final = b"\xc6"
_STR32: Final = b"\xdb"
PACKED_NAME: Final = LARGE_ARGUMENTS.encode()
_FOR_OLDER_CLIENTS: Final = Failure(
    "VersionMismatch", "the call has succeeded, but its result is too large for this release: upgrade trilogue to read it"
)
_IS_TEXT: Final = {0xC6: False, 0xDB: True}  # For msgpack's bin 32 and str 32.
_KIND_AND_SIZE_BYTES: Final = 5
_HEAD_BYTES_MAX: Final = 1 << 10


class ValueRef(NamedTuple):
    digest: bytes
    size_bytes: int

    def packed(self) -> bytes:
        return self.digest + self.size_bytes.to_bytes(REF_BYTES - DIGEST_BYTES)


def unpack_ref(packed: bytes) -> ValueRef:
    return ValueRef(packed[:DIGEST_BYTES], int.from_bytes(packed[DIGEST_BYTES:]))


class LargeValue(NamedTuple):
    """A value that is to be written. It is the concatenation of `parts`, which are never joined, to spare a copy."""

    ref: ValueRef
    parts: Sequence[bytes]

    def piece(self, start: int, size_bytes: int) -> bytes | memoryview:
        """Return up to `size_bytes` of the value from the offset `start`, without a copy if one part has them all."""
        found = []
        for part in self.parts:
            if start < len(part) and start + size_bytes > 0:
                found.append(memoryview(part)[max(start, 0) : start + size_bytes])
            start -= len(part)
        return found[0] if len(found) == 1 else b"".join(found)

    def crc(self) -> int:
        return reduce(lambda crc, part: crc32(part, crc), self.parts, 0)

    def __repr__(self) -> str:
        return f"LargeValue({self.ref})"


def large_value(*parts: bytes) -> LargeValue:
    """Compute a value's reference. Hashing releases the GIL, so a thread can keep it off an event loop."""
    digest = sha256()
    for part in parts:
        digest.update(part)
    return LargeValue(ValueRef(digest.digest(), sum(map(len, parts))), parts)


class DetachedArguments(dict[str, bytes | str]):
    """What a handler's call has in the place of its large arguments. It keeps them until a record has described them."""

    whole: Arguments | None = None

    def take_whole(self) -> Arguments:
        """Return the arguments for which this stands, once."""
        whole, self.whole = self.whole, None
        return whole or self


def detach_arguments(arguments: Arguments) -> tuple[Arguments, LargeValue]:
    """Return what a call has in the place of these arguments, and the value to which that refers."""
    parts = [msgpack.Packer().pack_map_header(len(arguments))]
    for name, value in arguments.items():
        kind, data = (_STR32, value.encode()) if isinstance(value, str) else (_BIN32, value)
        parts += (msgpack.packb(name) + kind + len(data).to_bytes(4), data)
    large = large_value(*parts)
    return {LARGE_ARGUMENTS: large.ref.packed()}, large


def detach_call(call: CallMessage) -> tuple[bytes, LargeValue]:
    """Return the small body that stands for this call, and the value to which it refers."""
    arguments, large = detach_arguments(call.arguments)
    return pack_call(*call._replace(arguments=arguments)), large


def ref_of_call(call: CallMessage) -> ValueRef | None:
    packed = call.arguments.get(LARGE_ARGUMENTS)
    if type(packed) is bytes and len(packed) >= REF_BYTES and packed[REF_BYTES:] in (b"", REF_PADDING):
        return unpack_ref(packed[:REF_BYTES])
    return None


def ref_of_body(body: bytes) -> ValueRef | None:
    call = unpack_call(body) if PACKED_NAME in body else None
    return None if call is None else ref_of_call(call)


def with_arguments(call: CallMessage, value: bytes) -> CallMessage:
    return call._replace(arguments=msgpack.unpackb(value))


def detach_outcome(*parts: bytes) -> tuple[bytes, LargeValue]:
    """Return the small outcome that stands for the outcome with these parts, and the value to which it refers."""
    large = large_value(*parts)
    items = [*_FOR_OLDER_CLIENTS, large.ref.packed()]
    return LARGE + len(items).to_bytes(2) + b"".join(map(msgpack.packb, items)), large


def refs_of_outcomes_in(data: bytes) -> list[ValueRef]:
    """Return the references of all large outcomes that these bytes contain, such as an entry of a journal."""
    outcome, _ = detach_outcome()
    _, *after_each = data.split(outcome[:-REF_BYTES])
    return [unpack_ref(rest[:REF_BYTES]) for rest in after_each]


def ref_of_outcome(outcome: bytes) -> ValueRef | None:
    return unpack_ref(outcome[-REF_BYTES:]) if outcome[:2] == LARGE else None


class ArrivingArguments:
    """Reverses `detach_arguments`. It has the calls of a `BytesIO`, which is written from its start."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._arguments: dict[str, bytes | str] | None = {}  # None if the value has another form.
        self._count: int | None = None
        self._head = bytearray()  # What precedes the next argument's data.
        self._name = ""
        self._is_text = False
        self._data = BytesIO()
        self._missing_bytes = 0

    def write(self, piece: bytes) -> None:
        rest = memoryview(piece)
        try:
            while rest and self._arguments is not None:
                if self._missing_bytes:
                    taken_bytes = self._data.write(rest[: self._missing_bytes])
                    self._missing_bytes -= taken_bytes
                    is_complete = not self._missing_bytes
                else:
                    taken_bytes = 1
                    self._head.append(rest[0])
                    is_complete = self._read_head() and not self._missing_bytes
                rest = rest[taken_bytes:]
                if is_complete:
                    data = self._data.getvalue()
                    self._arguments[self._name] = data.decode() if self._is_text else data
        except ValueError, TypeError:
            self._arguments = None

    def getvalue(self) -> Arguments | None:
        """Return the arguments, or None if the value is not a whole map of arguments."""
        is_whole = self._arguments is not None and len(self._arguments) == self._count
        return self._arguments if is_whole and not (self._head or self._missing_bytes) else None

    def _read_head(self) -> bool:
        """Return whether the head of an argument is complete, and prepare for its data if so. Raises `ValueError`."""
        reader = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES_MAX)
        try:
            reader.feed(self._head)
            if self._count is None:
                self._count = reader.read_map_header()
                self._head.clear()
                return False
            name = reader.unpack()
        except msgpack.OutOfData:
            return False
        except msgpack.BufferFull:
            raise ValueError("the name is too long") from None
        if len(tail := self._head[reader.tell() :]) < _KIND_AND_SIZE_BYTES:
            return False
        size_bytes = int.from_bytes(tail[1:])
        if type(name) is not str or tail[0] not in _IS_TEXT or size_bytes > self._size_bytes:
            raise ValueError("this is no argument")
        self._name = name
        self._is_text = _IS_TEXT[tail[0]]
        self._data = buffer_of(size_bytes)
        self._missing_bytes = size_bytes
        self._head.clear()
        return True
