"""Maintains the register's voter set (`VoterSet`), by replacing stores that are lost.

`VoterSetWatch` is pure and decides. `RegisterKeeper` polls the stores and changes the set. A wrong decision is harmless,
because a needless change leaves the register intact. The next writer or Supervisor completes an unfinished change.

Suppose that the voters are stores 1, 2 and 3. If store 3 is silent for `register_gone_ms`, which is far longer than a restart,
or is being evacuated, another store replaces it. If it has lost its state, it responds with a new *acceptor id*, which the set
lists at once. The register's contents are then copied to the new voters, so losing the previous ones is harmless. A store with
an outdated set is sent the newest, so that it does not vote under the old one.

The set changes only while a majority of the voters responds; otherwise `trilogue rescue` is needed. It never shrinks, and grows
to three as soon as enough stores exist. Voters are on different machines and in different zones if possible: one that shares
either is replaced once a better store has been up for `register_gone_ms`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.register.votes import FOUNDERS, VoterSet, founders_of
from trilogue.actors.protocol.timing.failure_detector import AwakeTime
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.runtime.process import aligned_delay_s, spawn
from trilogue.cluster.status_types import STILL_STARTING, RegisterKeeperStatus

logger = logging.getLogger(__name__)

SILENT: Final = "it does not answer"


class VoterSetHealth(NamedTuple):
    """The health of the voter set: `answering` lists the voters that respond, and `gone` maps each lost voter to the reason."""

    voter_set: VoterSet
    answering: tuple[str, ...]
    gone: dict[str, str]

    @property
    def may_lose(self) -> int:
        """How many more voters can be lost without losing the majority. Negative if no majority responds now."""
        return len(self.answering) - self.voter_set.majority

    @property
    def lost(self) -> bool:
        """Whether so many voters are gone that the majority will not recover without an operator."""
        lost = sum(why != STILL_STARTING for why in self.gone.values())
        return len(self.voter_set.acceptors) - lost < self.voter_set.majority


class VoterSetWatch:
    """Decides when the voter set must change. Call `update` periodically with the stores' responses."""

    def __init__(self, stores: Sequence[str], limits: Limits, now_ms: int) -> None:
        self._stores, self._gone_ms = tuple(stores), limits.register_gone_ms
        self._awake = AwakeTime(now_ms, limits.register_look_ms)
        self._responded_ms = dict.fromkeys(stores, now_ms)
        self._up_since_ms: dict[str, int] = {}  # responding store -> when it started responding
        self._starting_ms: dict[str, int] = {}  # store -> when it was last seen starting, unless it has responded since
        self._leaving: frozenset[str] = frozenset()
        self.zones: Mapping[str, str] = {}  # by store, where known
        self.health: VoterSetHealth | None = None

    def change(self, stores: Sequence[str], leaving: frozenset[str]) -> None:
        """Set the current stores. `leaving` names the stores that are being evacuated."""
        self._stores, self._leaving = tuple(stores), leaving

    def note_starting(self, stores: Iterable[str], now_ms: int) -> None:
        """Record that these stores are still starting. Each may be replaced, but counts as lost only after its own start."""
        self._awake.pass_to(now_ms)
        self._starting_ms |= dict.fromkeys(stores, self._awake.ms)

    def note_responses(self, stores: Iterable[str], now_ms: int) -> None:
        self._awake.pass_to(now_ms)
        self._responded_ms |= dict.fromkeys(stores, self._awake.ms)

    def update(
        self, voter_set: VoterSet, acceptors: Mapping[str, str], now_ms: int, machines: Mapping[str, str] = MappingProxyType({})
    ) -> tuple[str, ...] | None:
        """Return the new voters, or None for no change. `acceptors` has the id of each store that has just responded."""
        self.note_responses(acceptors, now_ms)
        self._up_since_ms = {name: self._up_since_ms.get(name, self._awake.ms) for name in acceptors}
        self._starting_ms = {
            name: ms for name, ms in self._starting_ms.items() if name not in acceptors and self._awake.ms - ms < self._gone_ms
        }
        self.health = health = self._health(voter_set, acceptors)
        if health.may_lose < 0:
            return None
        wanted = list(voter_set.acceptors)
        spares = [name for name in self._stores if name in acceptors and name not in (*wanted, *self._leaving)]

        def voters_beside(name: str, without: str = "") -> tuple[int, ...]:
            others = [other for other in wanted if other not in (name, without)]
            return tuple(sum(at.get(one, one) == at.get(name, name) for one in others) for at in (machines, self.zones))

        def replace(name: str) -> None:
            at = wanted.index(name)
            del wanted[at]
            wanted.insert(at, best())

        def best() -> str:
            spares.sort(key=voters_beside)
            return spares.pop(0)

        changed = False
        for name in health.gone:
            if name in acceptors:
                changed = True  # The store remains a voter, with its new acceptor id.
            elif spares:
                replace(name)
                changed = True
        for name in [name for name in wanted if name in self._leaving][: len(spares)]:
            replace(name)
            changed = True
        while spares and len(wanted) < FOUNDERS:
            wanted.append(best())
            changed = True
        settled = [name for name in spares if self._awake.ms - self._up_since_ms[name] >= self._gone_ms]
        close = [name for name in wanted if any(voters_beside(spare, name) < voters_beside(name) for spare in settled)]
        if close and not changed:
            replace(close[-1])
            changed = True
        return tuple(wanted) if changed else None

    def _health(self, voter_set: VoterSet, acceptors: Mapping[str, str]) -> VoterSetHealth:
        gone: dict[str, str] = {}
        for name, acceptor in voter_set.acceptors.items():
            if acceptors.get(name, acceptor) != acceptor:
                gone[name] = "its directory was emptied"
            elif self._awake.ms - self._responded_ms.setdefault(name, self._awake.ms) >= self._gone_ms:
                gone[name] = STILL_STARTING if name in self._starting_ms else SILENT
        answering = tuple(name for name, acceptor in voter_set.acceptors.items() if acceptors.get(name) == acceptor)
        return VoterSetHealth(voter_set, answering, gone)


class RegisterKeeper:
    """Polls the stores and applies the decisions of `VoterSetWatch`. Create it inside a running event loop. `connection_to`
    returns a store's connection, or None while disconnected. `keys` are all keys of the register."""

    def __init__(
        self, stores: Sequence[str], keys: Iterable[str], limits: Limits, connection_to: Callable[[str], Connection | None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.keys = tuple(keys)
        self._limits = limits
        self._connection_to = connection_to
        self._stores = tuple(stores)
        self.client = RegisterClient(founders_of(stores), connection_to, limits, others=lambda: self._stores)
        self._watch = VoterSetWatch(stores, limits, self._now_ms())
        self._wake_up = asyncio.Event()
        self._moves = 0
        self._problem = ""
        self.leads = True  # Only the leading Supervisor polls the stores.
        self.starting_stores: Callable[[], Iterable[str]] = tuple
        self.has_polled = False
        self.settled = 0  # the number of the latest voter set to which all register keys were copied
        spawn(self._run(), "the register's keeper")

    def change(self, stores: Sequence[str], leaving: frozenset[str], zones: Mapping[str, str] = MappingProxyType({})) -> None:
        """Set the current stores and their zones, then poll them at once. `leaving` names those that are being evacuated."""
        self._watch.zones = zones
        self._stores = tuple(stores)
        self._watch.change(stores, leaving)
        self._wake_up.set()

    @property
    def voter_set(self) -> VoterSet:
        """The newest voter set seen so far. Its number is 0 if none has been seen."""
        return self._watch.health.voter_set if self._watch.health is not None else VoterSet(0, {})

    def has_voters_for(self, stores: int) -> bool:
        """Return whether there are as many voters as this many stores allow, all respond, and they have all keys."""
        health = self._watch.health
        if health is None or health.voter_set.number != self.settled:
            return False
        return len(health.answering) >= min(FOUNDERS, stores)

    def poll_soon(self) -> None:
        """Poll without waiting for the interval, because a store has just connected."""
        self._wake_up.set()

    def status(self) -> RegisterKeeperStatus:
        """Return the metadata quorum's section of `trilogue status`. `VoterSetHealth` defines `may_lose` and `lost`."""
        health = self._watch.health
        return {
            "charter": health.voter_set.number if health is not None else 0,
            "stores": list(health.voter_set.acceptors) if health is not None else [],
            "answering": list(health.answering) if health is not None else [],
            "gone": health.gone if health is not None else {},
            "may_lose": health.may_lose if health is not None else None,
            "lost": health is not None and health.lost,
            "moves": self._moves,
            "problem": self._problem,
        }

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    async def _run(self) -> None:
        while True:
            self._wake_up.clear()
            try:
                if self.leads:
                    await self._poll()
                self._problem = ""
            except (Unavailable, ProtocolError) as error:
                self._problem = str(error)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(aligned_delay_s(self._limits.register_look_ms / 1000)):
                    await self._wake_up.wait()

    async def _poll(self) -> None:
        self._watch.note_starting(self.starting_stores(), self._now_ms())
        voter_set, acceptors, behind = await self.client.survey()
        self.has_polled = True
        if voter_set is None:
            self._watch.note_responses(acceptors, self._now_ms())
            return  # The first writer has not created the register yet.
        await self.client.tell(voter_set, behind)
        machines = {name: link.machine for name in acceptors if (link := self._connection_to(name)) is not None}
        wanted = self._watch.update(voter_set, acceptors, self._now_ms(), machines)
        health = self._watch.health
        assert health is not None
        if wanted is not None:
            logger.info("the metadata quorum moves to %s; gone: %s", ", ".join(wanted), ", ".join(health.gone) or "none")
            voter_set = await self.client.move_voter_set(wanted, self.keys, timeout_ms=self._limits.register_move_ms)
            self._moves += 1
            self._watch.update(voter_set, acceptors, self._now_ms(), machines)
        elif voter_set.number == self.settled or health.may_lose < 0:
            return
        # A change may have been another process's, or a division may have added keys meanwhile.
        keys = self.keys
        await self.client.settle(keys, timeout_ms=self._limits.register_move_ms)
        if keys == self.keys:
            self.settled = voter_set.number
