"""Maps a room and a member to a number, in little memory. Pure.

Most rooms are small, and a dict for each would be ten times the size of its entries. So their entries are packed into buckets:
a digest of the room's name, the member's ordinal, and the number. Only a room of over `PACKED_MEMBERS_MAX` has a dict.
"""

from collections import defaultdict
from collections.abc import Mapping
from hashlib import blake2b
from struct import Struct
from typing import Final

MEMBER_WEIGHT_ENTRIES: Final = 7
"""A member takes as much memory as this many entries."""
PACKED_MEMBERS_MAX: Final = 32
_DIGEST_BYTES: Final = 12
_ORDINAL_BYTES: Final = 4
_TAIL: Final = Struct(">IQ")
_BUCKETS: Final = 8_192


class RoomIndex:
    """The number 0 stands for no entry. `weight_entries` is a measure of the memory."""

    def __init__(self) -> None:
        self.weight_entries = 0
        self._buckets = defaultdict[int, bytearray](bytearray)
        self._large: dict[str, dict[str, int]] = {}
        self._ordinals: dict[str, int] = {}
        self._members: list[str] = []

    def get(self, room: str, member: str) -> int:
        return self.of(room).get(member, 0)

    def set(self, room: str, member: str, number: int) -> None:
        if (ordinal := self._ordinals.get(member)) is None:
            if not number:
                return
            ordinal = self._ordinals[member] = len(self._members)
            self._members.append(member)
            self.weight_entries += MEMBER_WEIGHT_ENTRIES
        if (large := self._large.get(room)) is not None:
            self.weight_entries += bool(number) - bool(large.pop(member, 0))
            if number:
                large[self._members[ordinal]] = number
            return
        bucket, digest = self._place_of(room)
        self.weight_entries += bool(number) - _remove(bucket, digest + ordinal.to_bytes(_ORDINAL_BYTES))
        if number:
            bucket += digest + _TAIL.pack(ordinal, number)
        if bucket.count(digest) > PACKED_MEMBERS_MAX:
            self._large[room] = {**self.of(room)}
            while _remove(bucket, digest):
                pass

    def of(self, room: str) -> Mapping[str, int]:
        """Return the number of each member of the room. Later changes may alter the result."""
        if (large := self._large.get(room)) is not None:
            return large
        bucket, digest = self._place_of(room)
        return {self._members[ordinal]: number for ordinal, number in map(_TAIL.unpack_from, bucket.split(digest)[1:])}

    def _place_of(self, room: str) -> tuple[bytearray, bytes]:
        digest = blake2b(room.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).digest()
        return self._buckets[int.from_bytes(digest) % _BUCKETS], digest


def _remove(bucket: bytearray, beginning: bytes) -> bool:
    if (at := bucket.find(beginning)) >= 0:
        del bucket[at : at + _DIGEST_BYTES + _TAIL.size]
    return at >= 0
