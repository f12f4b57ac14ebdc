"""Which stores keep the register (the charter names them): those that are gone are replaced.

`CharterWatch` decides, and is pure. `RegisterKeeper` looks at the stores over the Supervisor's connections, and moves the
register. A mistake does no harm: a register that is moved without need is as good as before, and a move that was not finished
is finished by the next writer that needs the register, or by the next Supervisor.

1. A store of the charter that answers with another acceptor id has lost its memory: the charter is changed at once, and names
   it with the new id. One that is silent for `register_gone_ms` is replaced by the first other store that answers. A store that
   only restarts is back long before.
2. A charter never shrinks: when no store can replace one that is gone, it stays in the charter. A charter of one or two stores
   grows to three as soon as there are as many.
3. The charter is changed only while a majority of its stores answers. Without one it cannot be (`trilogue rescue`).
4. After every change of the charter all keys are copied to its stores. Then those of the charter before may be lost.
5. A store that knows an older charter than the others gets the newest one, so that it does not vote under the old one.
6. A store that is to be emptied is replaced, and replaces none.
7. The stores of a charter are on different machines if possible. So a store on a machine that has none of them comes first; and
   when it has been there for `register_gone_ms`, it replaces one of two that are on the same machine.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from trilogue.actors.process import spawn, until_beat_s
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.register.charter import FOUNDERS, Charter, founders_of
from trilogue.actors.protocol.silence import AwakeTime
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.wire import Connection

logger = logging.getLogger(__name__)


class Health(NamedTuple):
    """The stores of the charter: those that answer, and those that count as `gone`, with the reason."""

    charter: Charter
    answering: tuple[str, ...]
    gone: dict[str, str]

    @property
    def may_lose(self) -> int:
        """How many more stores may be lost at once; below 0: no majority answers now."""
        return len(self.answering) - self.charter.majority

    @property
    def lost(self) -> bool:
        """Whether so many are gone that no majority will come back by itself."""
        return len(self.charter.acceptors) - len(self.gone) < self.charter.majority


class CharterWatch:
    """Call `look` with the answers of the stores, again and again."""

    def __init__(self, stores: Sequence[str], limits: Limits, now_ms: int) -> None:
        self._stores, self._gone_ms = tuple(stores), limits.register_gone_ms
        self._awake = AwakeTime(now_ms, limits.register_look_ms)
        self._heard_ms = dict.fromkeys(stores, now_ms)
        self._back_ms: dict[str, int] = {}  # since when each store that answers has answered
        self._leaving: frozenset[str] = frozenset()
        self.health: Health | None = None

    def change(self, stores: Sequence[str], leaving: frozenset[str]) -> None:
        """There are these stores from now on, and those in `leaving` are to be emptied."""
        self._stores, self._leaving = tuple(stores), leaving

    def look(
        self, charter: Charter, acceptors: Mapping[str, str], now_ms: int, machines: Mapping[str, str] = MappingProxyType({})
    ) -> tuple[str, ...] | None:
        """The stores that are to keep the register from now on; None: no change. `acceptors`: {store: its acceptor id}, for the
        stores that have just answered. `machines`: {store: its machine}, as far as it is known."""
        self._awake.pass_to(now_ms)
        self._heard_ms |= dict.fromkeys(acceptors, self._awake.ms)
        self._back_ms = {name: self._back_ms.get(name, self._awake.ms) for name in acceptors}
        self.health = health = self._health(charter, acceptors)
        if health.may_lose < 0:
            return None
        wanted = list(charter.acceptors)
        spares = [name for name in self._stores if name in acceptors and name not in (*wanted, *self._leaving)]

        def on_its_machine(name: str) -> int:
            at = machines.get(name, name)
            return sum(machines.get(other, other) == at for other in wanted if other != name)

        def replace(name: str) -> None:
            at = wanted.index(name)
            del wanted[at]
            wanted.insert(at, best())

        def best() -> str:
            spares.sort(key=on_its_machine)
            return spares.pop(0)

        changed = False
        for name in health.gone:
            if name in acceptors:
                changed = True  # it stays, with its new acceptor id
            elif spares:
                replace(name)
                changed = True
        for name in [name for name in wanted if name in self._leaving][: len(spares)]:
            replace(name)
            changed = True
        while spares and len(wanted) < FOUNDERS:
            wanted.append(best())
            changed = True
        close = [name for name in wanted if on_its_machine(name)]
        settled = [name for name in spares if self._awake.ms - self._back_ms[name] >= self._gone_ms]
        if close and not changed and any(not on_its_machine(name) for name in settled):
            replace(close[-1])
            changed = True
        return tuple(wanted) if changed else None

    def _health(self, charter: Charter, acceptors: Mapping[str, str]) -> Health:
        gone: dict[str, str] = {}
        for name, acceptor in charter.acceptors.items():
            if acceptors.get(name, acceptor) != acceptor:
                gone[name] = "its directory was emptied"
            elif self._awake.ms - self._heard_ms.setdefault(name, self._awake.ms) >= self._gone_ms:
                gone[name] = "it does not answer"
        answering = tuple(name for name, acceptor in charter.acceptors.items() if acceptors.get(name) == acceptor)
        return Health(charter, answering, gone)


class RegisterKeeper:
    """Made inside a running event loop. `connection_to` returns the connection to a store, or None while there is none; `keys`
    are all keys of the register."""

    def __init__(
        self, stores: Sequence[str], keys: Iterable[str], limits: Limits, connection_to: Callable[[str], Connection | None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._keys, self._limits, self._connection_to = tuple(keys), limits, connection_to
        self._stores = tuple(stores)
        self._register = RegisterClient(founders_of(stores), connection_to, limits, others=lambda: self._stores)
        self._watch = CharterWatch(stores, limits, self._now_ms())
        self._news = asyncio.Event()
        self._moves = 0
        self._problem = ""
        self.leads = True
        """Whether it looks at the stores. Only the Supervisor that leads does."""
        self.has_looked = False
        self.settled = 0
        """The number of the last charter whose stores have got all keys."""
        spawn(self._run(), "the register's keeper")

    def change(self, stores: Sequence[str], leaving: frozenset[str]) -> None:
        """As of `CharterWatch`."""
        self._stores = tuple(stores)
        self._watch.change(stores, leaving)
        self._news.set()

    @property
    def charter(self) -> Charter:
        """The newest charter that it has seen; number 0: none yet."""
        return self._watch.health.charter if self._watch.health is not None else Charter(0, {})

    def look_soon(self) -> None:
        """Look at once: a store has just been connected."""
        self._news.set()

    def status(self) -> dict[str, Any]:
        """The register, as `trilogue status` shows it. `may_lose`, `lost`: as of `Health`."""
        health = self._watch.health
        return {
            "charter": health.charter.number if health is not None else 0,
            "stores": list(health.charter.acceptors) if health is not None else [],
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
            self._news.clear()
            try:
                if self.leads:
                    await self._look()
                self._problem = ""
            except (Unavailable, ProtocolError) as error:
                self._problem = str(error)
            try:
                async with asyncio.timeout(until_beat_s(self._limits.register_look_ms / 1000)):
                    await self._news.wait()
            except TimeoutError:
                continue

    async def _look(self) -> None:
        charter, acceptors, behind = await self._register.survey()
        self.has_looked = True
        if charter is None:
            return  # there is none yet: the first writer creates it
        await self._register.tell(charter, behind)
        machines = {name: link.machine for name in acceptors if (link := self._connection_to(name)) is not None}
        wanted = self._watch.look(charter, acceptors, self._now_ms(), machines)
        health = self._watch.health
        assert health is not None
        if wanted is not None:
            logger.info("the register moves to %s; gone: %s", ", ".join(wanted), ", ".join(health.gone) or "none")
            charter = await self._register.move_charter(wanted, self._keys, timeout_ms=self._limits.register_move_ms)
            self._moves += 1
            self._watch.look(charter, acceptors, self._now_ms(), machines)
        elif charter.number != self.settled and health.may_lose >= 0:
            await self._register.settle(self._keys, timeout_ms=self._limits.register_move_ms)
        else:
            return
        self.settled = charter.number
