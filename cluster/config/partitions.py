"""How many partitions new data gets, and whether a system can grow to another number. Pure."""

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import SettingsDiffer
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.status import StoreStatus

CORES_PER_PARTITION: Final = 4
"""A busy partition keeps its SessionActor, three stores and its clients at work. With fewer cores, they only compete."""
PARTITIONS_PER_MACHINE_MAX: Final = 4
"""Beyond this, a machine's stores are the limit."""
DEFAULT_PARTITIONS_MAX: Final = 64
INHERITED_FRAME_BYTES: Final = 96
"""What each child adds for each frame of its parent: a header and an `Inherited` record."""
RESERVE_BYTES: Final = 64 * MIB
"""The room that each store keeps for the messages that arrive during a division, and for compaction."""
SAME_DISK_BYTES: Final = 64 * MIB
"""Stores on one machine count as sharing a disk if their free space differs by less than this."""


def partitions_for(machines: int, cores: int) -> int:
    """Return the default partition count for new data on `machines` machines with `cores` cores in total.

    Fewer partitions mean larger batches and fewer processes, and more can be added later. Each machine gets at least one.
    """
    by_cores = min(cores // CORES_PER_PARTITION, machines * PARTITIONS_PER_MACHINE_MAX)
    return max(1, min(max(machines, by_cores), cores, DEFAULT_PARTITIONS_MAX))


def check_growth(present: int, wanted: Any) -> None:
    """Raise `SettingsDiffer` unless `wanted` is a multiple of `present`. The message names the nearest possible numbers."""
    if type(wanted) is not int or not 0 < wanted <= PARTITIONS_MAX:
        raise SettingsDiffer(f"the number of partitions must be a whole number from 1 to {PARTITIONS_MAX}, not {wanted!r}")
    if wanted % present:
        below = wanted // present * present
        nearest = " or ".join(str(count) for count in (below, below + present) if 0 < count <= PARTITIONS_MAX)
        rule = "cannot shrink" if wanted < present else "can only grow by a whole factor"
        raise SettingsDiffer(f"the system has {present} partitions, and that number {rule}: choose {nearest}, not {wanted}")


def space_problem(stores: Sequence[StoreStatus], copies: int, factor: int) -> str:
    """Return why the stores have no room for a second set of logs with `factor` times the partitions, or "" if they have."""
    frames: dict[int, int] = {}
    for store in stores:
        for log, held in store["partitions"].items():
            frames[log] = max(frames.get(log, 0), held["last_index"])
    stored_bytes = sum(journal["bytes"] for store in stores if (journal := store["journal"]))
    copy_bytes = stored_bytes // copies + sum(frames.values()) * factor * INHERITED_FRAME_BYTES
    for store in stores:
        if (free := store["disk_bytes_free"]) is None:
            continue
        sharing = sum(_share_space(store, other) for other in stores)
        # The new logs rotate over the stores, so each gets somewhat more or less than an even part.
        needed = int(copy_bytes * min(copies, sharing, 1.5 * copies * sharing / len(stores))) + sharing * RESERVE_BYTES
        if free < needed:
            where = "on its Redis server" if store["url"] else "on its disk"
            sizes = f"need {needed // MIB:,} MiB {where}, and {free // MIB:,} MiB are free"
            return f"{store['name']} has no room for more partitions: the new logs {sizes}; make room, then try again"
    return ""


def _share_space(store: StoreStatus, other: StoreStatus) -> bool:
    if store["url"] or other["url"]:  # Two databases of one Redis server share its memory.
        return store["url"].rpartition("/")[0] == other["url"].rpartition("/")[0]
    is_near = abs((store["disk_bytes_free"] or 0) - (other["disk_bytes_free"] or 0)) < SAME_DISK_BYTES
    return is_near and store["address"].rpartition(":")[0] == other["address"].rpartition(":")[0]
