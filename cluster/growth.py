"""When the system gets new stores by itself: on machines that join, and in place of those on machines that are gone for good.

Pure: `Growth` is told which machines are there, and returns the ClusterRecord with the new stores. Rules:

1. A machine that has joined gets stores, as many as it would get with new data, once it has been there for `machine_joined_ms`.
   This ends when one machine more has stores than there are copies: then any of them may be lost. Further machines get stores
   only when an operator asks for more (`--stores`).
2. A machine is *gone* when it has been away for `machine_gone_ms`, or as soon as a new one has joined in its place. Other
   machines then get new stores instead of its own. Those stay in the record, and nobody misses them. If the machine comes back,
   they are spare ones, and messages that only they hold can be read again.
3. When an operator has said how many stores there are to be, the system creates no others, and no machine is gone.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection

from trilogue.actors.protocol.limits import STORES_MAX, Limits
from trilogue.cluster.files import ClusterRecord, Places, store_name
from trilogue.cluster.settings import stores_for


class Growth:
    """Call `look` again and again with the machines that are there."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._there_ms: dict[str, int] = {}  # since when each machine that is there has been there
        self._away_ms: dict[str, int] = {}  # since when each other machine with stores has been away

    def look(self, record: ClusterRecord, machines: Collection[str], now_ms: int) -> ClusterRecord:
        """The record as it should be now. `machines`: those that can have stores now."""
        assert record.places is not None
        limits, stores = self._limits, Counter(record.places.hosts.values())
        self._there_ms = {name: self._there_ms.get(name, now_ms) for name in sorted(machines)}
        self._away_ms = {name: self._away_ms.get(name, now_ms) for name in sorted(stores) if name not in machines}
        gone = {name for name in record.gone if name in self._away_ms}
        if record.stores_asked or not machines:
            return record._replace(gone=tuple(sorted(gone)))
        joined = [name for name, ms in self._there_ms.items() if not stores[name] and now_ms - ms >= limits.machine_joined_ms]
        successors: list[str] = []
        for name in sorted(self._away_ms.keys() - gone):
            lost_ms = self._away_ms[name] - limits.ray_notice_ms
            successor = [one for one in joined if self._there_ms[one] >= lost_ms and one not in successors][:1]
            if successor or now_ms - self._away_ms[name] >= limits.machine_gone_ms:
                gone.add(name)
                successors += successor
        chosen = [*sorted(stores.keys() - gone), *successors]
        chosen += [name for name in joined if name not in chosen][: max(0, record.copies + 1 - len(chosen))]
        each = math.ceil(stores_for(record.copies, len(chosen)) / len(chosen)) if chosen else 0
        new = [name for name in chosen if name in machines for _ in range(each - stores[name])]
        new = new[: STORES_MAX - record.stores]
        hosts = {store_name(record.stores + k): name for k, name in enumerate(new, 1)}
        places = Places(record.places.hosts | hosts, record.places.ports)
        return record._replace(stores=record.stores + len(new), places=places, gone=tuple(sorted(gone)))
