"""The components of an open client. Code inside trilogue reaches them through `parts_of` in ``client``."""

from functools import cached_property
from typing import TYPE_CHECKING

from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.calls.caller import Caller
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import History
from trilogue.client.direct.grants import Grants
from trilogue.client.direct.mutation_requests import Batches, MutationSender
from trilogue.client.direct.read_positions import Positions
from trilogue.client.direct.value_store import ValueStore
from trilogue.client.direct.write_requests import Writes
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.sqlite_file import OutboxOnDisk
from trilogue.client.ownership import ClientOwner
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.subscriptions import SubscriptionManager

if TYPE_CHECKING:
    from trilogue.client.reading.tables import Tables


class ClientParts:
    def __init__(
        self, links: Links, outbox: Outbox, file: OutboxOnDisk | None, sender: str | None, tasks: Tasks, owner: ClientOwner
    ) -> None:
        self.links = links
        self.history = History(links)
        self.writes = Writes(self.history, tasks)
        self.mutations = MutationSender(self.history)
        self.values = ValueStore(links)
        self.bulk = BulkReader(self.history)
        self.grants = Grants(self.history, self.mutations, tasks)
        self.batches = Batches(links, outbox, self.mutations)
        self.caller = Caller(links, outbox, sender, self.values, tasks)
        self.positions = Positions(self.history, self.mutations)
        self.last_times: dict[str, tuple[int, int, bool]] = {}  # Each `_LastTime` of ``rooms``
        self.subscriptions = SubscriptionManager(self.history, tasks, owner, file)
        self.tasks = tasks
        self.owner = owner

    @cached_property
    def tables(self) -> Tables:
        from trilogue.client.reading.tables import Tables  # Imported lazily, because Arrow is slow to load.

        return Tables(self.history)

    async def close(self) -> None:
        """Stop all tasks and connections, and fail the calls that wait for them."""
        error = self.owner.end
        self.subscriptions.close(error)
        await self.tasks.end(error)
        self.links.close(error)
        self.writes.close(error)
        self.caller.close(error)
