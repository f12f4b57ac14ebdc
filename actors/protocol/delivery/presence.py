"""Which of a partition's members are connected to a gateway, and what the gateways' watchers must be told. Pure.

Each gateway reports its arrivals and departures every second, which renews its *lease*. A lease has a random id. If a gateway
gets another id than before, after a takeover or a long silence, it reports all its members again. A lease ends after
`SILENT_TICKS_MAX` ticks without a report. Ticks are counted in place of time, so that a pause of this process ends no lease.
"""

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from trilogue import wire

TICK_S: Final = 1.0
SILENT_TICKS_MAX: Final = 4
NEWS_KEPT_MAX: Final = 8_192


@dataclass(slots=True)
class _Lease:
    id: int
    members: set[str] = field(default_factory=set)
    silent_ticks: int = 0
    reported_ms: int = 0


class Presence:
    """`unstored` has the times at which members were last seen, until the caller takes them. Times are Unix ms."""

    def __init__(self) -> None:
        self.leases: dict[int, _Lease] = {}  # By gateway.
        self.gateways_of = Counter[str]()
        self.unstored: dict[str, int] = {}
        self._news: deque[tuple[bool, str]] = deque(maxlen=NEWS_KEPT_MAX)  # (whether it names a room, the name)
        self._count = 0

    def report(self, gateway: int, changes: Mapping[str, bool], new_id: int, now_ms: int) -> int:
        """Apply a report, and return the id of the gateway's lease, which is `new_id` if it had none."""
        lease = self.leases.setdefault(gateway, _Lease(new_id))
        lease.silent_ticks, lease.reported_ms = 0, now_ms
        for member, is_connected in changes.items():
            if is_connected or lease.id == new_id:  # Only an earlier lease may have known of one who has left.
                self._arrive(lease, member, now_ms)
            if not is_connected:
                self._depart(lease, member, now_ms)
        return lease.id

    def tick(self) -> None:
        for gateway, lease in [*self.leases.items()]:
            lease.silent_ticks += 1
            if lease.silent_ticks > SILENT_TICKS_MAX:
                del self.leases[gateway]
                for member in [*lease.members]:
                    self._depart(lease, member, lease.reported_ms)

    def forget(self, member: str) -> None:
        """Drop a member whose data was erased, so that its departure stores no time."""
        for lease in self.leases.values():
            self._depart(lease, member, 0)
        self.unstored.pop(member, None)

    def note_room(self, room: str) -> None:
        """Tell the watchers that a room may have other members."""
        self._note(True, room)

    def news_since(self, position: wire.NewsPosition | None, lease_id: int) -> wire.PresenceNews:
        """Return what has changed since an earlier result, or None for the members if anything may have."""
        former_id, count = position or (None, 0)
        if former_id != lease_id or not 0 <= self._count - count <= len(self._news):
            return wire.PresenceNews((lease_id, self._count), None, [])
        news = {*islice(reversed(self._news), self._count - count)}
        members = {name: name in self.gateways_of for is_room, name in news if not is_room}
        return wire.PresenceNews((lease_id, self._count), members, [name for is_room, name in news if is_room])

    def _arrive(self, lease: _Lease, member: str, now_ms: int) -> None:
        if member not in lease.members:
            lease.members.add(member)
            self.gateways_of[member] += 1
            if self.gateways_of[member] == 1:
                self.unstored[member] = now_ms  # This time remains if the whole system crashes.
                self._note(False, member)

    def _depart(self, lease: _Lease, member: str, at_ms: int) -> None:
        if member in lease.members:
            lease.members.remove(member)
            self.gateways_of[member] -= 1
            if not self.gateways_of[member]:
                del self.gateways_of[member]
                self.unstored[member] = at_ms
                self._note(False, member)

    def _note(self, is_room: bool, name: str) -> None:
        self._news.append((is_room, name))
        self._count += 1
