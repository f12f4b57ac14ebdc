"""Compares a member's rooms with the *summary* of those that a device has stored. No I/O. Rules:

1. A room's *tag* is a hash of its row without the preview, followed by a check that shows the tag to be well formed.
2. The hash of a room's name selects one of the summary's *buckets*, which holds the XOR of its rooms' tags. The buckets are
   consecutive ranges of that hash, so rooms that are sent in its order fill whole buckets, however many buckets there are.
3. If one room of a bucket was added, changed or removed, the XOR of both sides' buckets reveals which. Otherwise all rooms of
   the bucket are sent.

``javascript/trilogue/summary.js`` is the other side, and released clients depend on these hashes.
"""

import base64
import re
from collections.abc import Mapping, Sequence
from functools import reduce
from hashlib import sha256
from operator import xor
from typing import Any, Final, NamedTuple

from trilogue.gateway.responses import BadRequest

HEADER: Final = b"trilogue-rooms"
BUCKETS_MAX: Final = 512
"""The header then has 5.5 KB. Proxies often allow 8 KB."""
_TAG_BYTES: Final = 8
_FORM: Final = re.compile(rb"(\w{1,64})\.((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)")


class BucketDifference(NamedTuple):
    """The rooms of a bucket whose rows the device needs, and the entry of an `outdated` event, if it needs one."""

    sessions: Sequence[str]
    outdated: dict[str, Any] | None


def buckets_of(headers: Mapping[bytes, bytes], system: str) -> list[int] | None:
    """Return the buckets of a request's summary: None without the header, and none for another system. Raises `BadRequest`."""
    if (text := headers.get(HEADER)) is None:
        return None
    if text == b"none":
        return []
    found = _FORM.fullmatch(text)
    data = base64.b64decode(found[2]) if found else b""
    if found is None or len(data) % _TAG_BYTES or not 0 < len(data) <= BUCKETS_MAX * _TAG_BYTES:
        raise BadRequest(400, f"Trilogue-Rooms must be `none`, or the system, a dot, and 1 to {BUCKETS_MAX} buckets in base64")
    if found[1].decode() != system:
        return []
    return [int.from_bytes(data[at : at + _TAG_BYTES]) for at in range(0, len(data), _TAG_BYTES)]


def rank_of(session: str) -> int:
    """Return the hash that orders the rooms by their buckets."""
    return _hash(session)


def bucket_of(rank: int, buckets: int) -> int:
    return rank * buckets >> 32


def tag_of(session: str, numbers: Sequence[int]) -> int:
    state = _hash(" ".join([*(f"{number:d}" for number in numbers), session]))
    return state << 32 | _hash(str(state))


def compare(index: int, bucket: int, tags: Mapping[str, int]) -> BucketDifference:
    difference = reduce(xor, tags.values(), bucket)
    if not difference:
        return BucketDifference((), None)
    sessions = {tag: session for session, tag in tags.items()}
    if difference in sessions:
        return BucketDifference([sessions[difference]], None)
    if _is_tag(difference):
        return BucketDifference((), {"bucket": index, "hash": difference >> 32})
    for session, tag in tags.items():
        if (other := difference ^ tag) in sessions:  # The device lacks both rooms.
            return BucketDifference([session, sessions[other]], None)
        if _is_tag(other):  # It is this room's earlier tag, or that of a room which the member has lost.
            return BucketDifference([session], {"bucket": index, "hash": other >> 32})
    return BucketDifference([*tags], {"bucket": index})


def _is_tag(number: int) -> bool:
    return _hash(str(number >> 32)) == number & 0xFFFF_FFFF


def _hash(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest()[:4])
