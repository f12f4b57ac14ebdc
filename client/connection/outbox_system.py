"""Keeps an outbox file with its system.

A file records the id of the first system that its client reaches. If none responds, it records the id in the run file that
discovery has chosen, or else the addresses that were tried. A client with such a file uses no other system, unless `moved_to`
names it.

A file without an id may have waiting messages. They go to a system that the program names or runs. They go to the machine's
default system only if that has a recorded address, or if the file has none and the user has no other system.
"""

from typing import Final

from trilogue.actors.protocol.errors import OutboxUnusable
from trilogue.client.connection.discovery import DiscoveredSystem, is_default, recorded_id
from trilogue.client.connection.projects import has_several_systems
from trilogue.client.connection.routes import OtherSystem
from trilogue.client.outbox.durable import FileOutbox

ADDRESSES_MARK: Final = "@"


class OutboxSystem:
    def __init__(self, outbox: FileOutbox, moved_to: str | None) -> None:
        self._outbox = outbox
        self._moved_to = moved_to

    @property
    def id(self) -> str | None:
        recorded = self._outbox.system
        return self._moved_to or (None if recorded.startswith(ADDRESSES_MARK) else recorded or None)

    def check(self, found: DiscoveredSystem) -> None:
        """Raise `OutboxUnusable` if the file's waiting messages may be meant for another system."""
        outbox = self._outbox
        if self.id is not None or not outbox.messages or not is_default(found):
            return
        addresses = outbox.system.removeprefix(ADDRESSES_MARK)
        if addresses and set(addresses.split(",")).isdisjoint(found.addresses):
            why = f"were posted for the system at {addresses}"
        elif not addresses and has_several_systems():
            why = "name no system, and this user has several"
        else:
            return
        raise OutboxUnusable(
            f"the messages in the outbox {outbox.path} {why}: name theirs once, with address= or TRILOGUE_ADDRESS "
            "(the file keeps them)"
        )

    def reached(self, system: str) -> None:
        if system != self._outbox.system:
            self._outbox.belong_to(system, is_moving=self._moved_to is not None)

    def not_reached(self, found: DiscoveredSystem) -> None:
        if self.id is None:
            self._outbox.belong_to(recorded_id(found) or ADDRESSES_MARK + ",".join(found.addresses), is_moving=False)

    def refusal(self, other: OtherSystem) -> OutboxUnusable:
        return OutboxUnusable(
            f"the outbox {self._outbox.path} belongs to the system {self.id}, but {other.address} is the system "
            f"{other.system}: start or name its own system, or use another file (this one keeps its messages); "
            f'if its system has moved there, pass outbox_moved_to="{other.system}"'
        )
