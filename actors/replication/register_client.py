"""Reads and changes the register, over the connections that a process has anyway.

It sends what ``protocol.register.proposal`` decides, and finds, founds and changes the charter. Rules:

1. A round asks all acceptors at once, and goes on with the first majority. It does not wait for acceptors without a connection.
2. After a failed round, another one begins after a random time (``backoff``), until the caller's time is over. Then
   `Unavailable` says which stores are missing, and that the change may have been made.
3. Charter 1 is founded when all founders say that they know none, and no other store that answers knows one. It is used when
   all founders have it on disk.
4. An acceptor that does not know its charter yet is told (FOUND), and asked once more.
5. A charter is changed in steps, and another process can finish them: all keys in use are moved to the present charter, the
   next one is decided, its acceptors are told, and all keys in use are moved to it.
6. Only a rescue adopts a charter of a later era (``charter``, rule 5). It puts in each key with `restore`.
"""

from __future__ import annotations

import asyncio
import math
import random
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from trilogue.actors.asking import ask_until, first_answer
from trilogue.actors.process import spawn
from trilogue.actors.protocol.backoff import register_after_s
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.register.charter import (
    CHARTER_KEY,
    Charter,
    Charters,
    charter_from,
    decode_charter,
    encode_charter,
    following,
)
from trilogue.actors.protocol.register.proposal import (
    AskAccept,
    AskPrepare,
    CompareAndSet,
    Event,
    Failed,
    Found,
    Lacking,
    NotInForce,
    Operation,
    Outcome,
    Proposal,
    Read,
    Restore,
    Set,
    Settled,
    TryAgain,
    Voted,
)
from trilogue.actors.protocol.register.votes import Ballots, Vote, check_key, vote_from_accept, vote_from_prepare
from trilogue.actors.protocol.vocabulary import Code, Say
from trilogue.actors.wire import Connection, Refused

ConnectionOf = Callable[[str], Connection | None]
Done = TypeVar("Done")


class Survey(NamedTuple):
    """What the stores have answered: the newest charter, each store's acceptor, and which stores know an older charter only."""

    charter: Charter | None
    acceptors: dict[str, str]
    behind: tuple[str, ...]


class RegisterClient:
    """The register, for one process. Any number of operations may run at the same time."""

    def __init__(
        self,
        founders: Sequence[str],
        connection_of: ConnectionOf,
        limits: Limits = DEFAULT_LIMITS,
        *,
        others: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`founders`: the stores that found charter 1 (`founders_of`). `others`: further stores that may know a charter. Make a
        new object after each start of a process: so its ballots are new."""
        require(founders, "a register has founders")
        self._founders, self._connection_of, self._limits, self._others = tuple(founders), connection_of, limits, others
        self._charters = Charters()
        self._ballots = Ballots(uuid.uuid4().hex)
        self._problems: dict[str, str] = {}
        self._numbers: dict[str, int] = {}  # the newest charter that each store knows, as far as it has said

    # ------------------------------------------------------------------ operations

    async def read(self, key: str, *, timeout_ms: int | None = None) -> Found:
        """The version and data of `key`; 0 and None when it is absent. Raises `Unavailable`."""
        outcome = await self._bounded(f"read {key!r}", self._operate(check_key(key), Read()), timeout_ms)
        assert isinstance(outcome, Found)
        return outcome

    async def compare_and_set(self, key: str, version: int, data: bytes, *, timeout_ms: int | None = None) -> Set | NotInForce:
        """Set `key` if its version is `version` (0: absent). `data` must name its writer: two proposers never propose the same.

        Raises `Unavailable` when the time is over: the change may have been made, or may still be; read again.
        """
        if len(data) > self._limits.register_data_bytes_max:
            raise ProtocolError(f"{len(data)} bytes for the register: {self._limits.register_data_bytes_max} at most")
        change = self._operate(check_key(key), CompareAndSet(version, data))
        outcome = await self._bounded(f"set {key!r}", change, timeout_ms)
        assert not isinstance(outcome, Found)
        return outcome

    def learn(self, charter: Charter) -> None:
        """Remember a decided charter, which another process knows: so no store has to be asked for it."""
        self._charters.learn(charter)

    async def charter(self, *, timeout_ms: int | None = None) -> Charter:
        """The newest known charter. If none is known, finds or founds one. Raises `Unavailable`."""
        return await self._bounded("find its charter", self._known(), timeout_ms)

    async def survey(self) -> Survey:
        """Ask every store once which charter it knows. Founds nothing."""
        acceptors = await self._learn(self._everyone(), 0)
        newest = self._charters.newest
        behind = tuple(name for name in acceptors if newest is not None and self._numbers.get(name, 0) < newest.number)
        return Survey(newest, acceptors, behind)

    async def tell(self, charter: Charter, stores: Iterable[str]) -> frozenset[str]:
        """Tell these stores of a decided charter. Returns the names of those that know it now."""
        return frozenset(await self._of_each(stores, Say.FOUND, charter.number, charter.acceptors))

    async def settle(self, keys: Iterable[str], *, timeout_ms: int | None = None) -> None:
        """Move these keys to the present charter, if that was not finished. Raises `Unavailable`."""
        await self._bounded("move its keys", self._move_keys(tuple(map(check_key, keys))), timeout_ms)

    async def adopt(self, charter: Charter) -> None:
        """Use a charter that a rescue has made, and tell all its stores. Raises `Unavailable` if one does not answer."""
        told = await self.tell(charter, charter.acceptors)
        if missing := sorted(set(charter.acceptors) - told):
            reasons = ", ".join(f"{name} ({self._problems.get(name, 'not connected')})" for name in missing)
            raise Unavailable(f"the register's new charter could not be given to {reasons}: run it again")
        self._charters.learn(charter)

    async def restore(self, key: str, version: int, data: bytes, *, timeout_ms: int | None = None) -> Set | NotInForce:
        """Give `key` the value that a rescue has found, unless it has a newer one. Raises `Unavailable`."""
        outcome = await self._bounded(f"restore {key!r}", self._operate(check_key(key), Restore(version, data)), timeout_ms)
        assert not isinstance(outcome, Found)
        return outcome

    async def move_charter(self, stores: Sequence[str], keys: Iterable[str], *, timeout_ms: int | None = None) -> Charter:
        """Let `stores` keep the register from the next charter on. `keys` are all keys in use, also absent ones.

        Returns the next charter. It may have other stores, if another process moved the register meanwhile: call this again
        then. It is safe to repeat, also for another process. Raises `Unavailable`.
        """
        return await self._bounded("move the charter", self._move(tuple(stores), tuple(map(check_key, keys))), timeout_ms)

    async def _bounded(self, what: str, work: Coroutine[Any, Any, Done], timeout_ms: int | None) -> Done:
        try:
            async with asyncio.timeout((timeout_ms or self._limits.register_wait_ms) / 1000):
                return await work
        except TimeoutError:
            raise Unavailable(f"the register could not {what} in time: {self._missing()}") from None

    def _missing(self) -> str:
        charter = self._charters.newest
        names = sorted(charter.acceptors) if charter is not None else list(self._founders)
        needed = f"charter {charter.number} needs {charter.majority}" if charter is not None else "founding it needs all"
        away = [name for name in names if self._connection_of(name) is None]
        reasons = {**self._problems, **dict.fromkeys(away, "not connected")}
        lacking = ", ".join(f"{name} ({reason})" for name, reason in sorted(reasons.items())) or "none is missing: try again"
        return f"{needed} of {', '.join(names)}; missing: {lacking}; a change may have been made all the same: read again"

    # ------------------------------------------------------------------ sending what a proposal asks

    async def _operate(self, key: str, operation: Operation, pinned: int = 0) -> Outcome:
        await self._known()
        proposal = Proposal(key, operation, self._charters, self._ballots, pinned)
        events: asyncio.Queue[Event] = asyncio.Queue()
        effects = proposal.start()
        fruitless = 0
        while True:
            for effect in effects:
                match effect:
                    case Settled(outcome):
                        return outcome
                    case TryAgain(conflict):
                        fruitless += 1
                        await asyncio.sleep(self._wait_s(fruitless))
                        if not conflict:  # silence may mean that the charter has moved on
                            await self._learn(self._everyone(), 0)
                        effects = proposal.start()
                        break
                    case Lacking(number):
                        await self._find(number)
                        effects = proposal.start()
                        break
                    case AskPrepare() | AskAccept():
                        self._ask_all(effect, events)
            else:
                effects = proposal.handle(await events.get())

    def _ask_all(self, ask: AskPrepare | AskAccept, events: asyncio.Queue[Event]) -> None:
        for name in ask.charter.acceptors:
            connection = self._connection_of(name)
            if connection is None or connection.closed:
                events.put_nowait(Failed(ask.ask, name))
            else:
                spawn(self._ask(ask, name, connection, events), f"register: {type(ask).__name__} of {name}")

    async def _ask(self, ask: AskPrepare | AskAccept, name: str, connection: Connection, events: asyncio.Queue[Event]) -> None:
        """Ask one acceptor, and put exactly one event into the queue: a vote, or a failure."""
        event: Event = Failed(ask.ask, name)
        try:
            try:
                vote = await self._vote(ask, connection)
            except Refused as refusal:
                if refusal.code != Code.CANNOT_TELL:
                    raise
                await self._request(connection, Say.FOUND, ask.charter.number, ask.charter.acceptors)
                vote = await self._vote(ask, connection)
            event = Voted(ask.ask, name, vote)
            self._problems.pop(name, None)
        except (Unavailable, Refused, ProtocolError) as error:
            self._problems[name] = str(error)
        finally:
            events.put_nowait(event)

    async def _vote(self, ask: AskPrepare | AskAccept, connection: Connection) -> Vote:
        number, ballot = ask.charter.number, ask.ballot
        if isinstance(ask, AskPrepare):
            answer = await self._request(connection, Say.PREPARE, number, ask.key, *ballot)
            return vote_from_prepare(answer, self._limits.register_data_bytes_max)
        return vote_from_accept(await self._request(connection, Say.ACCEPT, number, ask.key, *ballot, list(ask.value)))

    async def _request(self, connection: Connection, say: Say, *items: Any) -> Any:
        return await connection.request(say, *items, timeout_ms=self._limits.register_round_ms)

    def _wait_s(self, fruitless: int) -> float:
        """How long to wait after this many failed rounds."""
        return register_after_s(fruitless - 1, random.random(), self._limits)

    async def _until_done(self, once: Callable[[], Awaitable[Done]]) -> Done:
        """Call `once` until it does not raise `Unavailable`, and return its result. The caller bounds the time."""
        return await ask_until(math.inf, once, wait_s=self._wait_s)

    # ------------------------------------------------------------------ finding and founding the charter

    async def _known(self) -> Charter:
        """The newest known charter. If none is known, finds or founds one, however long that takes."""
        return self._charters.newest or await self._until_done(self._find_or_found)

    async def _find(self, number: int) -> None:
        """Ask all stores for the charter of this number, and learn it from the first answer. The acceptors of this charter and
        of the next one know it."""

        async def ask(connection: Connection) -> Charter:
            match await self._request(connection, Say.CHARTER, number):
                case [str(), int(known), members] if known == number:
                    return charter_from(known, members)
            raise Unavailable(f"it does not know charter {number}")

        links = [link for link in map(self._connection_of, self._everyone()) if link is not None and not link.closed]
        asks = [partial(ask, link) for link in links]
        try:
            self._charters.learn(await first_answer(asks, self._limits.hedge_ms / 1000, at_once=len(asks)))
        except (Unavailable, Refused):
            await asyncio.sleep(self._limits.register_backoff_longest_ms / 1000)

    def _everyone(self) -> list[str]:
        newest = self._charters.newest
        members = newest.acceptors if newest is not None else {}
        return list(dict.fromkeys([*members, *self._founders, *self._others()]))

    async def _learn(self, names: Iterable[str], number: int) -> dict[str, str]:
        """Ask these stores for the charter `number` (0: the newest), and learn it. Returns their acceptors' ids, by name."""
        told = await self._of_each(names, Say.CHARTER, *([number] if number else []))
        acceptors: dict[str, str] = {}
        for name, answer in told.items():
            match answer:
                case [str(acceptor), 0, {}] if acceptor:
                    acceptors[name] = acceptor
                    known = 0
                case [str(acceptor), known, members] if acceptor:
                    acceptors[name] = acceptor
                    self._charters.learn(charter_from(known, members))
                case _:
                    self._problems[name] = "it answered CHARTER in an unknown shape"
                    continue
            if not number:
                self._numbers[name] = known
        return acceptors

    async def _of_each(self, names: Iterable[str], say: Say, *items: Any) -> dict[str, Any]:
        """The answers of these stores, by name. Stores that do not answer are left out."""
        connections = {name: c for name in names if (c := self._connection_of(name)) is not None and not c.closed}
        work = (self._request(connection, say, *items) for connection in connections.values())
        answers = await asyncio.gather(*work, return_exceptions=True)
        told: dict[str, Any] = {}
        for name, answer in zip(connections, answers, strict=True):
            if isinstance(answer, Unavailable | Refused):
                self._problems[name] = str(answer)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                told[name] = answer
        return told

    async def _find_or_found(self) -> Charter:
        """Try once to find a charter, or to found charter 1 (rule 3). Raises `Unavailable`."""
        acceptors = await self._learn(self._everyone(), 0)
        if self._charters.newest is None:
            founding = {name: acceptors[name] for name in self._founders if name in acceptors}
            if len(founding) < len(self._founders):
                raise Unavailable("a founder does not answer")
            charter = following(Charter(0, {}), founding)
            if len(await self.tell(charter, self._founders)) < len(self._founders):
                raise Unavailable("a founder has not taken the charter")
            self._charters.learn(charter)
        assert self._charters.newest is not None
        return self._charters.newest

    # ------------------------------------------------------------------ changing the charter

    async def _move(self, stores: tuple[str, ...], keys: tuple[str, ...]) -> Charter:
        """Change the charter (rule 5)."""
        await self._learn(self._everyone(), 0)
        present = await self._known()
        await self._move_keys(keys)
        wanted = await self._acceptors_of(stores, present)
        newest = self._charters.newest
        if newest is not None and (newest != present or wanted == present.acceptors):
            return newest
        change = CompareAndSet(0, encode_charter(following(present, wanted)))
        outcome = await self._operate(CHARTER_KEY, change, pinned=present.number)
        chosen = following(present, wanted)
        if isinstance(outcome, NotInForce):
            assert outcome.data is not None
            chosen = decode_charter(outcome.data)
        await self._tell(present, chosen)
        self._charters.learn(chosen)
        await self._move_keys(keys)
        return chosen

    async def _acceptors_of(self, stores: tuple[str, ...], present: Charter) -> dict[str, str]:
        """Ask each store for its acceptor's id. One of the present charter that does not answer keeps its id."""

        async def once() -> dict[str, str]:
            found = {**present.acceptors, **await self._learn(stores, 0)}
            if not all(name in found for name in stores):
                raise Unavailable("a store that is to keep the register does not answer")
            return {name: found[name] for name in stores}

        return await self._until_done(once)

    async def _tell(self, present: Charter, chosen: Charter) -> None:
        """Tell the acceptors of both charters, until a majority of the new one knows it. The others learn it when asked."""
        names = list(dict.fromkeys([*chosen.acceptors, *present.acceptors]))

        async def once() -> None:
            await self.tell(present, names)
            if len(await self.tell(chosen, names) & set(chosen.acceptors)) < chosen.majority:
                raise Unavailable("no majority knows the new charter")

        await self._until_done(once)

    async def _move_keys(self, keys: tuple[str, ...]) -> None:
        """Move these keys to the present charter: reading a key does that."""
        for key in keys:
            await self._operate(key, Read())
