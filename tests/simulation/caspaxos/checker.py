"""Check a register's history from raw facts: the values that acceptors accepted, and each operation's result.

It shares no code with the product. Ballots, values and voter sets arrive as plain tuples and bytes, and it counts majorities
itself.
"""

from typing import Any

import msgpack

NEXT = "charter"


class RegisterChecker:
    """Records facts in time order. Each entry of `anomalies` is a violation: its kind, followed by the details."""

    def __init__(self, founders: set[str]) -> None:
        self.anomalies: list[str] = []
        self.voter_sets = {1: founders}
        self.votes: dict[tuple[int, str, Any], tuple[Any, set[str]]] = {}
        self.chosen: dict[str, dict[int, bytes]] = {}
        self.never: set[bytes] = set()
        self.moves = self.done = self.refused = self.reads = 0

    def accepted(self, acceptor: str, number: int, key: str, ballot: Any, value: tuple[int, bytes, bool]) -> None:
        """Record that an acceptor accepted a value."""
        known, who = self.votes.setdefault((number, key, ballot), (value, set()))
        if known != value:
            self.anomalies.append(f"two values: one ballot {ballot}, two values of {key}: {known} and {value}")
            return
        members = self.voter_sets.get(number, set())
        if acceptor not in members:
            return
        who.add(acceptor)
        if len(who) != len(members) // 2 + 1:
            return
        version, data, moved = value
        self.moves += moved
        name = f"{key}@{number}" if key == NEXT else key
        versions = self.chosen.setdefault(name, {0: b""})
        if versions.setdefault(version, data) != data:
            self.anomalies.append(f"forked: version {version} of {name} is both {versions[version]!r} and {data!r}")
        if data in self.never:
            self.anomalies.append(f"denied: {data!r} was reported as never applied, but is chosen")
        if key == NEXT and version:
            following, acceptors = msgpack.unpackb(data)
            self.voter_sets[following] = set(acceptors.values())

    def top(self, name: str) -> int:
        """Return the newest chosen version. No operation that starts later may observe an older one."""
        return max(self.chosen.get(name, {0: b""}))

    def _check_observed(self, what: str, name: str, version: int, data: bytes | None, floor: int) -> None:
        if self.chosen.get(name, {0: b""}).get(version) != (data or b""):
            self.anomalies.append(f"invented: {what} {version} of {name}, which was never chosen: {data!r}")
        if version < floor:
            self.anomalies.append(f"stale: {what} {version} of {name}, when {floor} had been chosen before the request")

    def found(self, name: str, version: int, data: bytes | None, floor: int) -> None:
        """Check the result of a read."""
        self.reads += 1
        self._check_observed("read", name, version, data, floor)

    def set(self, name: str, wanted: int, data: bytes, version: int) -> None:
        """Check a compare-and-set that reported success."""
        self.done += 1
        if version != wanted + 1 or self.chosen.get(name, {}).get(version) != data:
            self.anomalies.append(f"no majority: yes to version {version} of {name} without a majority")

    def not_in_force(
        self, name: str, wanted: int, own: bytes, version: int, data: bytes | None, tried: bool, floor: int
    ) -> None:
        """Check a compare-and-set that reported a conflict. Unless `tried`, its own value must never be chosen."""
        self.refused += 1
        if version == wanted:
            self.anomalies.append(f"refused: no to a change of version {wanted} of {name}, which is current")
        self._check_observed("told", name, version, data, floor)
        if not tried:
            self.reported_never_chosen(own)

    def reported_never_chosen(self, own: bytes) -> None:
        """Record that the register reported the data `own` as not chosen. That data must never be chosen, before or after."""
        self.never.add(own)
        if any(own in versions.values() for versions in self.chosen.values()):
            self.anomalies.append(f"denied: {own!r} was reported as never applied, but was chosen")
