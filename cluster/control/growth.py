"""Decides when to add stores automatically: on machines that join, and to replace stores on permanently lost machines.

`Growth` is pure: it takes the live machines and returns the ClusterRecord with the new stores. Rules:

1. A machine that has been up for `machine_joined_ms` gets as many stores as it would get in a new system. Stores are no longer
   added once `copies + 1` machines have some, because the system can then lose any one machine. Further machines get stores
   only when an operator requests more (`--stores`). Machines in the least used zones come first. A machine that Ray's
   autoscaler may release counts only if the operator has chosen it (``lasting_nodes``).
2. A machine is *gone* once it has been down for `machine_gone_ms`, or as soon as a new machine has joined in its place. Other
   machines then get replacement stores. The old stores stay in the record, but are not reported as missing. If the machine
   returns, its stores become spares. Messages that are only on those stores can then be read again.
3. If an operator has set the number of stores, no stores are added and no machine is declared gone.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping

from trilogue.actors.protocol.limits import STORES_MAX, Limits
from trilogue.cluster.config.placement import NO_ZONES, across_zones
from trilogue.cluster.config.settings import stores_for
from trilogue.cluster.files import ClusterRecord, Places, store_name


class Growth:
    """Tracks machines over time. Call `update` periodically with the live machines."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._up_since_ms: dict[str, int] = {}  # live machine -> when it was first seen
        self._down_since_ms: dict[str, int] = {}  # absent machine with stores -> when its absence was first noticed

    def update(
        self, record: ClusterRecord, machines: Collection[str], now_ms: int, zones: Mapping[str, str] = NO_ZONES
    ) -> ClusterRecord:
        """Return the updated record. `machines` are the machines that can currently host stores."""
        assert record.places is not None
        limits, stores = self._limits, Counter(record.places.hosts.values())
        self._up_since_ms = {name: self._up_since_ms.get(name, now_ms) for name in sorted(machines)}
        self._down_since_ms = {name: self._down_since_ms.get(name, now_ms) for name in sorted(stores) if name not in machines}
        gone = {name for name in record.gone if name in self._down_since_ms}
        if record.stores_asked or not machines:
            return record._replace(gone=tuple(sorted(gone)))
        joined = [
            name for name, ms in self._up_since_ms.items() if not stores[name] and now_ms - ms >= limits.machine_joined_ms
        ]
        successors: list[str] = []
        for name in sorted(self._down_since_ms.keys() - gone):
            lost_ms = self._down_since_ms[name] - limits.ray_notice_ms
            successor = [one for one in joined if self._up_since_ms[one] >= lost_ms and one not in successors][:1]
            if successor or now_ms - self._down_since_ms[name] >= limits.machine_gone_ms:
                gone.add(name)
                successors += successor
        chosen = [*sorted(stores.keys() - gone), *successors]
        candidates = across_zones([name for name in joined if name not in chosen], zones, chosen)
        chosen += candidates[: max(0, record.copies + 1 - len(chosen))]
        each = math.ceil(stores_for(record.copies, len(chosen)) / len(chosen)) if chosen else 0
        new = [name for name in chosen if name in machines for _ in range(each - stores[name])]
        new = new[: STORES_MAX - record.stores]
        hosts = {store_name(record.stores + k): name for k, name in enumerate(new, 1)}
        places = Places(record.places.hosts | hosts, record.places.ports)
        return record._replace(stores=record.stores + len(new), places=places, gone=tuple(sorted(gone)))
