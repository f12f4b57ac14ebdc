"""A partition's record in the register: its current writer, and which stores hold which part of its log.

- A replica is identified by (store, incarnation); its name serves only to find the store.
- The record divides the log into ranges of frames, each with its own replicas. The first range starts at frame 1, and each
  range ends where the next begins. The last range is open-ended.
- The record does not say where the log ends. Only the replicas of the last range know that.
- A record is decoded completely, or `ProtocolError` is raised.
"""

from itertools import pairwise
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.layout import Layouts, generation_of

VACANT: Final = "nobody-"
"""Prefix of the store id of a vacancy: a placeholder `Replica` that a real store must replace."""
type Identity = tuple[str, int]


class Replica(NamedTuple):
    """A store that holds a range of frames. (`store`, `incarnation`) is its identity, and `name` is used to find it."""

    name: str
    store: str
    incarnation: int

    @property
    def identity(self) -> Identity:
        return (self.store, self.incarnation)

    @property
    def key(self) -> str:
        return f"{self.store}.{self.incarnation}"


class Range(NamedTuple):
    first: int
    members: tuple[Replica, ...]


class PartitionRecord(NamedTuple):
    epoch: int
    writer: str
    address: str
    ranges: tuple[Range, ...]


def record_key(partition: int) -> str:
    return f"partition/{partition}"


def register_keys(layouts: Layouts) -> tuple[str, ...]:
    return *map(record_key, layouts.logs), *([decision_key(layouts)] if layouts.is_copying else [])


def decision_key(layouts: Layouts) -> str:
    """Return the key that says whether the newest division switches or is abandoned. It is written once."""
    return f"division/{layouts.generations}"


def births_of(layouts: Layouts) -> dict[str, int]:
    """Return, for each key that the newest division has added to the register, the voter set under which it was added."""
    logs = (log for log in layouts.logs if generation_of(log) == layouts.generations)
    return dict.fromkeys([*map(record_key, logs), decision_key(layouts)], layouts.voter_set) if layouts.step else {}


def is_member(member: Replica, identity: Identity) -> bool:
    """Return whether the replica has this identity. A different incarnation of the same store does not match."""
    return member.identity == identity


def recorded_intervals(ranges: tuple[Range, ...], store: str, incarnation: int) -> list[tuple[int, int]]:
    """Return the frames that this store must hold according to the partition record, as sorted inclusive intervals."""
    found: list[tuple[int, int]] = []
    continues_at = None  # the frame after the last interval
    for range_, following in pairwise(ranges):
        if any(is_member(member, (store, incarnation)) for member in range_.members):
            first, last = range_.first, following.first - 1
            if first == continues_at:
                first, _ = found.pop()
            found.append((first, last))
            continues_at = last + 1
    return found


def encode_record(record: PartitionRecord) -> bytes:
    """Encode a record. Raises `ProtocolError` if the result could not be decoded again."""
    fields = [record.epoch, record.writer, record.address, [[r.first, [list(m) for m in r.members]] for r in record.ranges]]
    _checked(fields)
    data: bytes = msgpack.packb(fields, use_bin_type=True)
    return data


def decode_record(data: bytes) -> PartitionRecord:
    try:
        fields = msgpack.unpackb(data, use_list=True, raw=False)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a partition's record is not msgpack: {type(error).__name__}") from None
    return _checked(fields)


def _checked(fields: Any) -> PartitionRecord:
    match fields:
        case [int(epoch), str(writer), str(address), [*ranges]] if type(epoch) is int and epoch >= 0 and ranges:
            made = tuple(map(_range, ranges))
            firsts = [range_.first for range_ in made]
            if firsts[0] == 1 and all(a < b for a, b in pairwise(firsts)):
                return PartitionRecord(epoch, writer, address, made)
    raise ProtocolError("a partition's record has an unknown shape")


def _range(fields: Any) -> Range:
    match fields:
        case [int(first), [*members]] if type(first) is int and members:
            made = tuple(map(_member, members))
            if len({member.store for member in made}) == len({member.name for member in made}) == len(made):
                return Range(first, made)
    raise ProtocolError("a frame range in a partition's record has an unknown shape")


def _member(fields: Any) -> Replica:
    match fields:
        case [str(name), str(store), int(incarnation)] if name and store and type(incarnation) is int and incarnation >= 0:
            return Replica(name, store, incarnation)
    raise ProtocolError("a replica in a partition's record has an unknown shape")
