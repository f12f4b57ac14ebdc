"""Decides when a store counts as full, how large its reserve is, and what its writers may still send. Pure.

- A store keeps a *reserve* for what freeing space needs: the frames in flight, the records that remove messages, the metadata,
  and the new version of one segment. The reserve grows with the journal, so an empty store has a small one.
- A store is *full* while less than a margin is free beyond its reserve. It stays full until twice the margin is free. The
  stores on one disk therefore become full together.
- A full store still takes frames. Its writers admit nothing that adds content, so their frames only free space.
- As space runs out, a store narrows its *window*: the bytes that each writer may have in flight, and may have queued. What is
  under way when the store becomes full then fits into the reserve. The stores on one disk divide its free space for that.
- *Room.* A full replica is replaced only by a store with room for its share of the data. Any other store would become full
  during its backfill, and a store with an incomplete log cannot free space. A store on the same disk never has room, whatever
  its latest report says.
- Inodes have a reserve and a margin too, because a disk without them takes no new segment, however many bytes are free.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from trilogue.actors.protocol.limits import MIB

METADATA_BYTES: Final = 4 * MIB
"""The part of the reserve for files other than segments, such as the register, the index and `cluster.json`."""
IN_FLIGHT_BYTES_PER_LOG: Final = 12 * MIB
SEGMENT_BYTES_MIN: Final = 4 * MIB
MARGIN_BYTES_MIN: Final = 4 * MIB
MARGIN_BYTES_MAX: Final = 64 * MIB
RESERVE_INODES: Final = 16
MARGIN_INODES: Final = 16
WINDOW_BYTES_MIN: Final = MIB
WINDOW_BYTES_MAX: Final = 1024 * MIB
BACKLOG_WINDOWS: Final = 3
"""A writer may still write a queue of this many windows to a full store."""
_FULL_DISK: Final = re.compile(r"(the (?:disk|Redis server) of store-\d+ is full) \((?:.{1,4096}? on ([\w.-]+)\))?")


class DiskUsage(NamedTuple):
    """The size of a store's disk, and the space beyond its reserve. The latter is negative while the reserve is incomplete."""

    total_bytes: int
    free_bytes: int
    stores: tuple[str, ...] = ()  # The names of all stores on the disk, where they are known.
    free_inodes: int | None = None  # None if their number is unlimited.


class SpaceReport(NamedTuple):
    """What a store tells its writers. `free_bytes` is None if space is unlimited."""

    full_disk: str = ""  # Describes the disk while the store is full.
    window_bytes: int = WINDOW_BYTES_MAX
    used_bytes: int = 0
    free_bytes: int | None = None


def full_disk_in(error: str) -> str:
    """Return the store and the machine of the `full_disk` in an error's text, without paths or addresses, or "" if none."""
    if (found := _FULL_DISK.search(error)) is None:
        return ""
    store, machine = found.groups()
    return f"{store} (on {machine})" if machine else store


def segment_bytes_on(total_bytes: int, wanted_bytes: int) -> int:
    """Return the size of the segments on a disk. A small disk gets small ones, because the reserve must hold a segment."""
    return min(wanted_bytes, max(SEGMENT_BYTES_MIN, total_bytes // 32 // MIB * MIB)) if total_bytes else wanted_bytes


def _in_flight_bytes(total_bytes: int, logs: int) -> int:
    return min(max(1, logs) * IN_FLIGHT_BYTES_PER_LOG, total_bytes // 16)


def reserve_bytes(total_bytes: int, segment_bytes: int, used_bytes: int, logs: int) -> int:
    return METADATA_BYTES + min(used_bytes, segment_bytes + _in_flight_bytes(total_bytes, logs)) // MIB * MIB


def margin_bytes(total_bytes: int) -> int:
    return min(max(MARGIN_BYTES_MIN, total_bytes // 64), MARGIN_BYTES_MAX, total_bytes // 8)


def is_full(usage: DiskUsage, *, was_full: bool) -> bool:
    margin = margin_bytes(usage.total_bytes)
    return usage.free_bytes < (2 * margin if was_full else margin)


def lacks_inodes(free_inodes: int | None, *, was_full: bool) -> bool:
    return free_inodes is not None and free_inodes < (2 * MARGIN_INODES if was_full else MARGIN_INODES)


def window_bytes(usage: DiskUsage, logs: int) -> int:
    """Return each writer's window. It is a power of two, so that it seldom changes."""
    room = max(0, usage.free_bytes) // max(1, len(usage.stores)) + _in_flight_bytes(usage.total_bytes, logs)
    share = min(max(WINDOW_BYTES_MIN, room // max(1, logs) // (BACKLOG_WINDOWS + 1)), WINDOW_BYTES_MAX)
    return 1 << (share.bit_length() - 1)


def stores_without_room(
    reports: Mapping[str, SpaceReport], replicas: Collection[str], disks: Mapping[str, str] | None = None
) -> frozenset[str]:
    """Return the stores that should not be replicas: the full ones, and those that cannot replace a full replica (*room*).

    `disks` names each store's disk, where it is known.
    """
    disks = disks or {}
    full = {store for store, report in reports.items() if report.full_disk}
    spares = {store: report.free_bytes for store, report in reports.items() if store not in full and store not in replicas}
    used_bytes = max((reports[store].used_bytes for store in full.intersection(replicas)), default=0)
    needed_bytes = used_bytes * 5 // 4 // max(1, len(spares))
    too_small = {store for store, free in spares.items() if free is not None and free < needed_bytes}
    full_disks = {disks[store] for store in full.intersection(replicas, disks)}
    return frozenset(full | too_small | {store for store in spares if disks.get(store) in full_disks})


def stores_to_do_without(without_room: frozenset[str], replicas: Collection[str], min_copies: int) -> frozenset[str]:
    """Return those of the stores without room that a log with these working replicas can do without.

    The others serve if there is nothing better, because space can be freed only while a log has `min_copies` replicas.
    """
    if sum(store not in without_room for store in replicas) >= min_copies:
        return without_room
    return without_room.difference(replicas) if len(replicas) >= min_copies else frozenset()
