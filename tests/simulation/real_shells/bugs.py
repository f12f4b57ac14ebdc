"""Planted bugs for the product's shells. Each violates one guarantee, and must be detected within its seed limit.

The bugs for the pure state machines are in ``simulated.bugs``.
"""

import asyncio
from functools import partial
from typing import Any, NamedTuple

from msgspec import structs
from planting import Patch, first_detection

from real_shells.seeded_run import CLIENTS, Plan, Step, play
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.replication.store_links import StoreLinks
from trilogue.actors.store.acceptor import Acceptor
from trilogue.actors.store.reader import StoreReader
from trilogue.actors.store.write_queue import WriteQueue
from trilogue.client.outbox.sqlite_file import OutboxFile, OutboxOnDisk
from trilogue.client.reading.subscriptions import PartitionReader

A_STORE_IS_DROPPED = Plan(3, 2, DEFAULT_LIMITS, [Step(0, 2.0, "vanish", "store-2", 4.0)])
"""A plan that allows two copies. One of three stores is unresponsive for a few seconds, and then its connections close."""

CLIENTS_ARE_KILLED = Plan(3, 3, DEFAULT_LIMITS, [Step(k, 1 + k / 2, "kill_at_work", CLIENTS[k % 2], seed=k) for k in range(14)])


class RealBug(NamedTuple):
    """A set of `patches` that must cause an anomaly within the first `seeds` seeds. `plan` optionally fixes the faults."""

    promise: str
    what: str
    patches: list[Patch]
    seeds: int = 40
    plan: Plan | None = None


def _answer_first(self: Any, flush: Any = WriteQueue._flush_now) -> None:
    tells, self._pending.responses = self._pending.responses, []
    for source, message, _ in tells:
        source.send(message)
    flush(self)


def _count_behind(self: Any, machine: Any, effects: Any, run: Any = ReplicatedLog._run) -> None:
    run(self, machine, effects)
    self.counted = self._log.copies if self._log is not None else self._config.copies


def _renumbered(self: Any, load: Any = OutboxFile.load) -> Any:
    stored = load(self)
    renamed = {
        number: structs.replace(one, messages=structs.replace(one.messages, origins=f"new {stored.streams.last_n}"))
        for number, one in stored.batches.items()
    }
    return stored._replace(batches=renamed)


async def _saved_at_once(self: Any) -> None:
    """Report the save as complete without waiting for the disk."""


async def _ask_anybody(self: Any, message_type: Any, *items: Any) -> Any:
    connections = list(self._links.by_key.values())
    if not connections:
        raise Unavailable("no store is connected")
    return await connections[-1].request(message_type, *items)


def _answer_with_what_is_there(self: Any, partition: int, upto: int, query: Any, ask: Any = StoreReader._ask) -> Any:
    places = self._places.get(partition)
    return ask(self, partition, min(upto, places.last_index if places is not None else 0), query)


def _keep_later(self: Any, *vote: Any) -> None:
    self.later = [*getattr(self, "later", ()), vote]


def _commit_with_earlier(self: Any, works: Any, commit: Any = Acceptor._commit, keep: Any = Acceptor._keep) -> Any:
    earlier, self.later = getattr(self, "later", ()), []
    return commit(self, [*(partial(keep, self, *vote) for vote in earlier), *works])[len(earlier) :]


async def _connect_once(self: Any, store: str, connected: Any = StoreLinks._keep_connected) -> None:
    lost, add = asyncio.Event(), self._on_lost

    def on_lost(key: str) -> None:
        add(key)
        lost.set()

    self._on_lost = on_lost
    work = asyncio.ensure_future(connected(self, store))
    await lost.wait()
    work.cancel()


REAL_BUGS: dict[str, RealBug] = {
    "ack_before_sync": RealBug(
        "G1", "a store confirms an append before it is on disk", [(WriteQueue, "_flush_now", _answer_first)]
    ),
    "copies_before": RealBug(
        "G1", "an ack still counts the copy on a store that was dropped",
        [
            (ReplicatedLog, "_run", _count_behind),
            (ReplicatedLog, "copies", property(lambda self: getattr(self, "counted", self._config.copies))),
        ],
        seeds=5, plan=A_STORE_IS_DROPPED,
    ),
    "old_member_answers": RealBug(
        "G3", "session states are read from a store that may lack frames",
        [(ReplicatedLog, "ask", _ask_anybody), (StoreReader, "_ask", _answer_with_what_is_there)],
    ),
    "numbered_anew": RealBug(
        "G5", "a restarted client renumbers the messages in its outbox", [(OutboxFile, "load", _renumbered)]
    ),
    "votes_written_later": RealBug(
        "G9", "a store sends a register vote before it is on disk",
        [(Acceptor, "_keep", _keep_later), (Acceptor, "_commit", _commit_with_earlier)],
    ),
    "deaf_after_a_loss": RealBug(
        "G7", "a reader is not resubscribed after its connection is lost", [(PartitionReader, "lost", lambda self: None)]
    ),
    "saved_at_once": RealBug(
        "G10", "a message counts as saved before it is in the outbox's file", [(OutboxOnDisk, "saved", _saved_at_once)],
        plan=CLIENTS_ARE_KILLED,
    ),
    "connects_once": RealBug(
        "G11", "a lost store is never reconnected", [(StoreLinks, "_keep_connected", _connect_once)]
    ),
}  # fmt: skip


def first_real_anomaly(name: str, known: int = 0) -> tuple[int, str]:
    """Return the number of seeds needed to detect the bug and the anomaly, or (0, ""). The `known` seed is tried first."""
    bug = REAL_BUGS[name]
    seeds = range(bug.seeds)
    for seed in (*seeds[known - 1 : known], *seeds):
        if found := first_detection(play(seed, bug.plan, patches=bug.patches).anomalies):
            return seed + 1, found
    return 0, ""
