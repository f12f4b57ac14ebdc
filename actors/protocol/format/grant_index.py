"""Says which members have a grant of a session, in 16 bytes for each grant. Pure.

An entry is a digest of the session's name, followed by the member's number. The digest also chooses the entry's bucket.
"""

from collections import defaultdict
from hashlib import blake2b
from typing import Final

MEMBER_WEIGHT_GRANTS: Final = 10
"""A member takes as much memory as this many grants."""
_DIGEST_BYTES: Final = 12
_NUMBER_BYTES: Final = 4
_ENTRY_BYTES: Final = _DIGEST_BYTES + _NUMBER_BYTES
_BUCKETS: Final = 8_192


class GrantIndex:
    """A set of pairs of a session and a member. `weight_grants` is a measure of its memory."""

    def __init__(self) -> None:
        self.weight_grants = 0
        self._buckets = defaultdict[int, bytearray](bytearray)
        self._numbers: dict[str, bytes] = {}
        self._members: list[str] = []

    def add(self, session: str, member: str) -> None:
        if member not in self._numbers:
            self._numbers[member] = len(self._members).to_bytes(_NUMBER_BYTES)
            self._members.append(member)
            self.weight_grants += MEMBER_WEIGHT_GRANTS
        bucket, digest = self._place_of(session)
        if (entry := digest + self._numbers[member]) not in bucket:
            bucket += entry
            self.weight_grants += 1

    def discard(self, session: str, member: str) -> None:
        bucket, digest = self._place_of(session)
        if member in self._numbers and (at := bucket.find(digest + self._numbers[member])) >= 0:
            del bucket[at : at + _ENTRY_BYTES]
            self.weight_grants -= 1

    def members_of(self, session: str) -> list[str]:
        """Return the session's members, sorted."""
        bucket, digest = self._place_of(session)
        return sorted(self._members[int.from_bytes(rest[:_NUMBER_BYTES])] for rest in bucket.split(digest)[1:])

    def _place_of(self, session: str) -> tuple[bytearray, bytes]:
        digest = blake2b(session.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).digest()
        return self._buckets[int.from_bytes(digest) % _BUCKETS], digest
