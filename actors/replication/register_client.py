"""Reads and updates the register over a process's existing store connections.

It executes the effects of ``protocol.register.proposal``, and discovers, creates and changes the voter set (`VoterSet`).

- A round goes to all acceptors at once, and continues with a majority's responses. It never waits for a disconnected one.
- A failed round is retried after a random delay (``backoff``) until the caller's timeout. `Unavailable` then lists the missing
  stores and warns that the change may have been applied.
- *Founders.* The voters of voter set 1 are the *founders*. That set is created only if no founder, and no other store that
  responds, knows a voter set. It is used once all founders have it on disk. While stores are added to a system with fewer than
  three, processes may disagree about the founders. They agree on the first, so that one must accept the set before the others
  get it.
- *Unknown sets.* If an acceptor does not know its voter set yet, this client sends it the set (FOUND) and retries the request
  once.
- *Changes.* Changing the voter set takes four steps. First, all of the register's keys are migrated to the current set. Then
  the next set is decided, its acceptors are notified, and the keys are migrated to it. Another process can finish an
  interrupted change.
"""

import asyncio
import math
import random
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import first_response, retry_until
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register.proposal import (
    AcceptorFailedEvent,
    Event,
    FetchVoterSetEffect,
    Operation,
    Outcome,
    Proposal,
    ProposalDoneEffect,
    RegisterCompareAndSet,
    RegisterRead,
    Restore,
    RetryRoundEffect,
    SendAcceptEffect,
    SendPrepareEffect,
    ValueFound,
    ValueWritten,
    VersionConflict,
    VoteEvent,
)
from trilogue.actors.protocol.register.votes import Ballots, KnownVoterSets, Vote, VoterSet, check_key, voter_set_from
from trilogue.actors.protocol.timing.backoff import register_after_s
from trilogue.actors.runtime.process import spawn

type ConnectionOf = Callable[[str], Connection | None]


class VoterSurvey(NamedTuple):
    """The result of polling all stores: the newest voter set, each store's acceptor id, and the stores with an outdated set."""

    voter_set: VoterSet | None
    acceptors: dict[str, str]
    behind: tuple[str, ...]


class RegisterClient:
    """One process's client of the register. Any number of operations may run concurrently."""

    def __init__(
        self,
        founders: Sequence[str],
        connection_of: ConnectionOf,
        limits: Limits = DEFAULT_LIMITS,
        *,
        others: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`others` returns further stores to ask for the voter set. Each process needs its own client, for fresh ballots."""
        require(founders, "a register has founders")
        self.births: dict[str, int] = {}  # For each key that was added later, the voter set under which it was born.
        self._founders = tuple(founders)
        self._connection_of = connection_of
        self._limits = limits
        self._others = others
        self._voter_sets = KnownVoterSets()
        self._ballots = Ballots(uuid.uuid4().hex)
        self._problems: dict[str, str] = {}
        self._numbers: dict[str, int] = {}  # the newest voter set number that each store has reported

    # ------------------------------------------------------------------ operations

    async def read(self, key: str, *, timeout_ms: int | None = None) -> ValueFound:
        """Return the version and data of `key`, or 0 and None if it is absent. Raises `Unavailable`."""
        outcome = await self._bounded(f"read {key!r}", self._operate(check_key(key), RegisterRead()), timeout_ms)
        assert isinstance(outcome, ValueFound)
        return outcome

    async def compare_and_set(
        self, key: str, version: int, data: bytes, *, timeout_ms: int | None = None
    ) -> ValueWritten | VersionConflict:
        """Set `key` to `data` if the key's version is `version`. An absent key has version 0.

        `data` must identify the caller, so that no two callers propose the same value.

        Raises `Unavailable` on timeout. The change may have been applied, or may be applied later, so read the key again.
        """
        if len(data) > self._limits.register_data_bytes_max:
            raise ProtocolError(f"a register value has {len(data)} bytes: {self._limits.register_data_bytes_max} at most")
        change = self._operate(check_key(key), RegisterCompareAndSet(version, data))
        outcome = await self._bounded(f"set {key!r}", change, timeout_ms)
        assert not isinstance(outcome, ValueFound)
        return outcome

    def add_founders(self, stores: Iterable[str]) -> None:
        """Count added stores among the founders, so that one emptied store does not look like a new system (*founders*)."""
        self._founders = votes.founders_of([*dict.fromkeys([*self._founders, *stores])])

    def learn(self, voter_set: VoterSet) -> None:
        """Cache a decided voter set that another process has reported. This saves a request to the stores."""
        self._voter_sets.learn(voter_set)

    async def voter_set(self, *, timeout_ms: int | None = None) -> VoterSet:
        """Return the newest known voter set, discovering or creating one if none is known. Raises `Unavailable`."""
        return await self._bounded("find its voter set", self._known(), timeout_ms)

    async def survey(self) -> VoterSurvey:
        """Poll every store once for its newest voter set. Never creates a voter set."""
        acceptors = await self._learn(self._everyone(), 0)
        newest = self._voter_sets.newest
        behind = tuple(name for name in acceptors if newest is not None and self._numbers.get(name, 0) < newest.number)
        return VoterSurvey(newest, acceptors, behind)

    async def tell(self, voter_set: VoterSet, stores: Iterable[str]) -> frozenset[str]:
        """Send a decided voter set to these stores, and return the names of the stores that confirmed it."""
        return frozenset(await self._of_each(stores, wire.Found(voter_set.number, voter_set.acceptors)))

    async def settle(self, keys: Iterable[str], *, timeout_ms: int | None = None) -> None:
        """Finish migrating these keys to the current voter set. Raises `Unavailable`."""
        await self._bounded("move its keys", self._move_keys(tuple(map(check_key, keys))), timeout_ms)

    async def adopt(self, voter_set: VoterSet) -> None:
        """Adopt the voter set that a rescue chose, and send it to its stores. Raises `Unavailable` unless all respond."""
        confirmed = await self.tell(voter_set, voter_set.acceptors)
        if missing := sorted(set(voter_set.acceptors) - confirmed):
            reasons = ", ".join(f"{name} ({self._problems.get(name, 'not connected')})" for name in missing)
            raise Unavailable(f"the new voter set could not be sent to {reasons}: run it again")
        self._voter_sets.learn(voter_set)

    async def restore(
        self, key: str, version: int, data: bytes, *, timeout_ms: int | None = None
    ) -> ValueWritten | VersionConflict:
        """Set `key` to the value found during a quorum rescue, unless the key has a newer value. Raises `Unavailable`."""
        outcome = await self._bounded(f"restore {key!r}", self._operate(check_key(key), Restore(version, data)), timeout_ms)
        assert not isinstance(outcome, ValueFound)
        return outcome

    async def move_voter_set(self, stores: Sequence[str], keys: Iterable[str], *, timeout_ms: int | None = None) -> VoterSet:
        """Make `stores` the next voter set, and return the set that was decided.

        `keys` must list all keys that the system uses, including those that have no value yet.

        If another process changed the voter set concurrently, the result may have other stores, and the caller should retry.
        Any process may safely repeat the call. Raises `Unavailable`.
        """
        return await self._bounded("change its voter set", self._move(tuple(stores), tuple(map(check_key, keys))), timeout_ms)

    async def _bounded[Done](self, what: str, work: Coroutine[Any, Any, Done], timeout_ms: int | None) -> Done:
        try:
            async with asyncio.timeout((timeout_ms or self._limits.register_wait_ms) / 1000):
                return await work
        except TimeoutError:
            raise Unavailable(f"the metadata quorum could not {what} in time: {self._missing()}") from None

    def _missing(self) -> str:
        voter_set = self._voter_sets.newest
        names = sorted(voter_set.acceptors) if voter_set is not None else list(self._founders)
        needed = (
            f"voter set {voter_set.number} needs {voter_set.majority}" if voter_set is not None else "founding it needs all"
        )
        away = [name for name in names if self._connection_of(name) is None]
        reasons = {**self._problems, **dict.fromkeys(away, "not connected")}
        lacking = ", ".join(f"{name} ({reason})" for name, reason in sorted(reasons.items())) or "none is missing: try again"
        return f"{needed} of {', '.join(names)}; missing: {lacking}; a change may still have been applied: read again"

    # ------------------------------------------------------------------ executing a proposal's effects

    async def _operate(self, key: str, operation: Operation, pinned: int = 0) -> Outcome:
        await self._known()
        proposal = Proposal(key, operation, self._voter_sets, self._ballots, pinned, self.births.get(key, 0))
        events: asyncio.Queue[Event] = asyncio.Queue()
        effects = proposal.start()
        fruitless = 0
        while True:
            for effect in effects:
                match effect:
                    case ProposalDoneEffect(outcome):
                        return outcome
                    case RetryRoundEffect(conflict):
                        fruitless += 1
                        await asyncio.sleep(self._wait_s(fruitless))
                        if not conflict:  # a missing response may mean that the voter set has changed
                            await self._learn(self._everyone(), 0)
                        effects = proposal.start()
                        break
                    case FetchVoterSetEffect(number):
                        await self._find(number)
                        effects = proposal.start()
                        break
                    case SendPrepareEffect() | SendAcceptEffect():
                        self._ask_all(effect, events)
            else:
                effects = proposal.handle(await events.get())

    def _ask_all(self, ask: SendPrepareEffect | SendAcceptEffect, events: asyncio.Queue[Event]) -> None:
        for name in ask.voter_set.acceptors:
            connection = self._connection_of(name)
            if connection is None or connection.closed:
                events.put_nowait(AcceptorFailedEvent(ask.ask, name))
            else:
                spawn(self._ask(ask, name, connection, events), f"register: {type(ask).__name__} of {name}")

    async def _ask(
        self, ask: SendPrepareEffect | SendAcceptEffect, name: str, connection: Connection, events: asyncio.Queue[Event]
    ) -> None:
        """Send the request to one acceptor and enqueue exactly one event: a vote or a failure."""
        event: Event = AcceptorFailedEvent(ask.ask, name)
        try:
            try:
                vote = await self._vote(ask, connection)
            except Refused as refusal:
                if refusal.code != Code.CANNOT_TELL:
                    raise
                await self._request(connection, wire.Found(ask.voter_set.number, ask.voter_set.acceptors))
                vote = await self._vote(ask, connection)
            event = VoteEvent(ask.ask, name, vote)
            self._problems.pop(name, None)
        except (Unavailable, Refused, ProtocolError) as error:
            self._problems[name] = str(error)
        finally:
            events.put_nowait(event)

    async def _vote(self, ask: SendPrepareEffect | SendAcceptEffect, connection: Connection) -> Vote:
        number, ballot = ask.voter_set.number, ask.ballot
        if isinstance(ask, SendPrepareEffect):
            answer = await self._request(connection, wire.Prepare(number, ask.key, *ballot))
            return votes.vote_from_prepare(answer, self._limits.register_data_bytes_max)
        ok, promised = await self._request(connection, wire.Accept(number, ask.key, *ballot, ask.value))
        return Vote(ok, votes.ballot_from(*promised), votes.NO_BALLOT, None)

    async def _request[Value](self, connection: Connection, request: wire.Request[Value]) -> Value:
        return await connection.request(request, timeout_ms=self._limits.register_round_ms)

    def _wait_s(self, fruitless: int) -> float:
        return register_after_s(fruitless - 1, random.random(), self._limits)

    async def _until_done[Done](self, once: Callable[[], Awaitable[Done]]) -> Done:
        """Retry `once` while it raises `Unavailable`, and return its result. The caller must apply a timeout."""
        return await retry_until(math.inf, once, wait_s=self._wait_s)

    # ------------------------------------------------------------------ discovering and creating the voter set

    async def _known(self) -> VoterSet:
        """Return the newest known voter set. If none is known, discover or create one, with no timeout."""
        return self._voter_sets.newest or await self._until_done(self._find_or_found)

    async def _find(self, number: int) -> None:
        """Ask all stores for a voter set, and cache the first response. Its own voters and those of the next set know it."""

        async def ask(connection: Connection) -> VoterSet:
            _, known, members = await self._request(connection, wire.VoterSet(number))
            if known == number:
                return voter_set_from(known, members)
            raise Unavailable(f"it does not know voter set {number}")

        links = [link for link in map(self._connection_of, self._everyone()) if link is not None and not link.closed]
        asks = [partial(ask, link) for link in links]
        try:
            self._voter_sets.learn(await first_response(asks, self._limits.hedge_ms / 1000, at_once=len(asks)))
        except Unavailable, Refused:
            await asyncio.sleep(self._limits.register_backoff_longest_ms / 1000)

    def _everyone(self) -> list[str]:
        newest = self._voter_sets.newest
        members = newest.acceptors if newest is not None else {}
        return list(dict.fromkeys([*members, *self._founders, *self._others()]))

    async def _learn(self, names: Iterable[str], number: int) -> dict[str, str]:
        """Request and cache voter set `number` (0 for the newest) from these stores. Return acceptor ids by store name."""
        acceptors: dict[str, str] = {}
        for name, (acceptor, known, members) in (await self._of_each(names, wire.VoterSet(number))).items():
            acceptors[name] = acceptor
            if known:
                self._voter_sets.learn(voter_set_from(known, members))
            if not number:
                self._numbers[name] = known
        return acceptors

    async def _of_each[Value](self, names: Iterable[str], request: wire.Request[Value]) -> dict[str, Value]:
        """Send a request to each store and return the responses by store name, omitting stores that fail."""
        connections = {name: c for name in names if (c := self._connection_of(name)) is not None and not c.closed}
        work = (self._request(connection, request) for connection in connections.values())
        answers = await asyncio.gather(*work, return_exceptions=True)
        responses: dict[str, Value] = {}
        for name, answer in zip(connections, answers, strict=True):
            if isinstance(answer, Unavailable | Refused):
                self._problems[name] = str(answer)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                responses[name] = answer
        return responses

    async def _find_or_found(self) -> VoterSet:
        """Try once to discover a voter set or to create voter set 1 (*founders*). Raises `Unavailable`."""
        acceptors = await self._learn(self._everyone(), 0)
        if self._voter_sets.newest is None:
            founders = self._founders
            founding = {name: acceptors[name] for name in founders if name in acceptors}
            if len(founding) < len(founders):
                raise Unavailable("a store of the initial voter set does not respond")
            voter_set = votes.following(VoterSet(0, {}), founding)
            for stores in (founders[:1], founders[1:]):
                if len(await self.tell(voter_set, stores)) < len(stores):
                    raise Unavailable("a store has not accepted the initial voter set")
            self._voter_sets.learn(voter_set)
        assert self._voter_sets.newest is not None
        return self._voter_sets.newest

    # ------------------------------------------------------------------ changing the voter set

    async def _move(self, stores: tuple[str, ...], keys: tuple[str, ...]) -> VoterSet:
        await self._learn(self._everyone(), 0)
        present = await self._known()
        await self._move_keys(keys)
        wanted = await self._acceptors_of(stores, present)
        newest = self._voter_sets.newest
        if newest is not None and (newest != present or wanted == present.acceptors):
            return newest
        change = RegisterCompareAndSet(0, votes.encode_voter_set(votes.following(present, wanted)))
        outcome = await self._operate(votes.VOTER_SET_KEY, change, pinned=present.number)
        chosen = votes.following(present, wanted)
        if isinstance(outcome, VersionConflict):
            assert outcome.data is not None
            chosen = votes.decode_voter_set(outcome.data)
        await self._announce(present, chosen)
        self._voter_sets.learn(chosen)
        await self._move_keys(keys)
        return chosen

    async def _acceptors_of(self, stores: tuple[str, ...], present: VoterSet) -> dict[str, str]:
        """Request each store's acceptor id. For a current voter that does not respond, use the id that is already known."""

        async def once() -> dict[str, str]:
            found = {**present.acceptors, **await self._learn(stores, 0)}
            if not all(name in found for name in stores):
                raise Unavailable("a store of the new voter set does not respond")
            return {name: found[name] for name in stores}

        return await self._until_done(once)

    async def _announce(self, present: VoterSet, chosen: VoterSet) -> None:
        """Announce `chosen` to the old and new voters, until most new ones confirm. The others are left to *unknown sets*."""
        names = list(dict.fromkeys([*chosen.acceptors, *present.acceptors]))

        async def once() -> None:
            await self.tell(present, names)
            if len(await self.tell(chosen, names) & set(chosen.acceptors)) < chosen.majority:
                raise Unavailable("no majority knows the new voter set")

        await self._until_done(once)

    async def _move_keys(self, keys: tuple[str, ...]) -> None:
        """Migrate these keys to the current voter set by reading them; a read migrates its key."""
        for key in keys:
            await self._operate(key, RegisterRead())
