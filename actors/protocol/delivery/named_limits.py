"""The table of the named limits (`App.limit`), which partition 0's SessionActor hosts beside the ``permits``.

Pure, and kept only in memory. A worker declares its new and withdrawn *uses*, how many it holds, and the cost that it has
*spent*. The worker itself decides when a cost stops counting.

- **Granting.** A use is granted only while the held uses are below the concurrency, and its cost fits into the rate beside what
  is spent. Uses in flight count. If busy workers declare different numbers, the lowest apply.
- **Turns.** Parties take turns, and so do the sessions of a party. No use overtakes the one whose turn it is, however costly
  that is.
- **Silence.** A worker that has been silent for `feed_silent_ms` loses its held uses and its turns. What it has spent counts
  for one period after its last use, or for the shorter period of a later deploy.
- **Witnesses.** If a period outlasts the pause after a takeover, each grant tells several *witnesses* what all workers have
  spent. They pass that on to the next table, for the workers that do not reconnect.
- **Renewals.** A *renewal* takes the cost of a held use again, so the concurrency does not apply to it. Renewals are served
  first.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypedDict

from trilogue import wire
from trilogue.actors.protocol.delivery.fair_queue import FairQueue
from trilogue.actors.protocol.delivery.permits import TableClock
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.wire import LimitSettings

COST_UNITS: Final = 1_000_000
"""A cost of 1 has this many units, so that sums are exact."""
WAITING_USES_MAX: Final = 65_536
"""A worker declares at most this many waiting uses of one limit. Its others wait behind them."""
SERVED_SESSIONS_MAX: Final = 65_536
PARTY_LEVELS_MAX: Final = 16
WITNESSES_MAX: Final = 8
RENEWAL: Final = "\0"
"""The prefix of a renewal's party. An older table treats a renewal like any other use."""


class WantedUse(NamedTuple):
    """A use that waits. Its worker chooses the `ticket`."""

    ticket: int
    cost: int
    party: str
    session: str

    @property
    def path(self) -> tuple[str, ...]:
        """Its place in a `FairQueue`. Each line of the party is a level, so a job's many actors share the job's turn."""
        return (*self.party.split("\n", PARTY_LEVELS_MAX - 1), self.session)

    @property
    def is_renewal(self) -> bool:
        return self.party.startswith(RENEWAL)


class LimitWait(NamedTuple):
    """The `name` of the limit for which a session waits, or else "" and the time since its last wait."""

    name: str
    ago_ms: int


class LimitStatus(TypedDict):
    """A limit that is in use. `spent` is the cost that counts towards its rate now."""

    name: str
    rate: float | None
    per_s: float
    concurrency: int | None
    spent: float
    running: int
    waiting: int
    longest_wait_s: float


@dataclass(slots=True, eq=False)
class _LimitUser:
    settings: LimitSettings
    source: Hashable | None  # None without a connection.
    heard_ms: int  # On the clock that pauses while all workers are silent.
    used_ms: int  # When it last held a use, or a later time.
    spent: int = 0
    held: int = 0
    granted: int = 0
    in_flight: deque[int] = field(default_factory=deque)  # Their costs.
    waiting: dict[int, _QueuedUse] = field(default_factory=dict)
    passed_over: list[int] = field(default_factory=list)  # The tickets whose turns came while it was silent.


class _QueuedUse(NamedTuple):
    user: _LimitUser
    use: WantedUse
    since_ms: int


class _UseQueue:
    def __init__(self) -> None:
        self._turns = FairQueue[_QueuedUse]()
        self._by_session: dict[str, set[_QueuedUse]] = {}

    def first(self) -> _QueuedUse | None:
        return self._turns.first() if self._turns else None

    def among(self, sessions: Sequence[str]) -> list[str]:
        return [session for session in sessions if session in self._by_session]

    def add(self, one: _QueuedUse) -> None:
        self._turns.add(one.use.path, one)
        self._by_session.setdefault(one.use.session, set()).add(one)

    def discard(self, one: _QueuedUse, *, had_turn: bool = False) -> None:
        if self._turns.remove(one.use.path, one, had_turn=had_turn):
            uses = self._by_session[one.use.session]
            uses.remove(one)
            if not uses:
                del self._by_session[one.use.session]


@dataclass(slots=True)
class _SharedLimit:
    per_ms: int = 0  # In the last declaration.
    users: dict[bytes, _LimitUser] = field(default_factory=dict)
    queue: _UseQueue = field(default_factory=_UseQueue)
    renewals: _UseQueue = field(default_factory=_UseQueue)

    def queue_of(self, use: WantedUse) -> _UseQueue:
        return self.renewals if use.is_renewal else self.queue

    def next_use(self, *, is_full: bool) -> _QueuedUse | None:
        return self.renewals.first() or (None if is_full else self.queue.first())

    def withdraw(self, user: _LimitUser, tickets: Iterable[int]) -> None:
        for ticket in tickets:
            if (one := user.waiting.pop(ticket, None)) is not None:
                self.queue_of(one.use).discard(one)


class LimitTable:
    """Grants the uses of all named limits. Like the table of permits, it needs no timer."""

    def __init__(self, clock: TableClock) -> None:
        self._clock = clock
        self._limits: dict[str, _SharedLimit] = {}
        self._served_ms: OrderedDict[str, int] = OrderedDict()  # When each session's last wait ended.

    def declare(self, source: Hashable, declared: wire.Uses, now_ms: int, *, may_grant: bool) -> dict[Any, wire.UsesGranted]:
        """Record a worker's declaration, and return what to send to which connection. Raises `ProtocolError`."""
        settings, heard_ms = declared.settings, self._clock.listen(now_ms)
        if (limit := self._limits.get(settings.name)) is None:
            limit = self._limits[settings.name] = _SharedLimit()
        user = limit.users.get(declared.worker)
        if user is None or user.source != source:
            if user is not None:
                limit.withdraw(user, [*user.waiting])
            user = limit.users[declared.worker] = _LimitUser(settings, source, heard_ms, now_ms)
        while user.in_flight and len(user.in_flight) > user.granted - declared.received:
            user.in_flight.popleft()
        user.settings, user.heard_ms, limit.per_ms = settings, heard_ms, settings.per_ms
        if user.held:
            user.used_ms = now_ms
        user.held = declared.held + len(user.in_flight)
        user.spent = declared.spent + sum(user.in_flight)
        self._enqueue(limit, user, declared, now_ms)
        if not self._clock.may_grant(now_ms):
            for worker, spent in declared.spent_by.items():
                other = limit.users.setdefault(worker, _LimitUser(settings, None, heard_ms, now_ms))
                if other.source is None:
                    other.spent = max(other.spent, spent)
            return {}
        tickets, spent_by = self._grant(limit, now_ms) if may_grant else {}, {}
        if settings.rate and 2 * settings.per_ms > self._clock.silent_ms:
            spent_by = self._spent_by(limit, now_ms)
            witnesses = [one.source for one in limit.users.values() if tickets and self._is_listening(one)]
            tickets = {target: [] for target in (source, *witnesses[:WITNESSES_MAX])} | tickets
        return {target: wire.UsesGranted(settings.name, some, spent_by) for target, some in tickets.items()}

    def lost(self, source: Hashable, now_ms: int) -> None:
        for name, limit in [*self._limits.items()]:
            spent_by = self._spent_by(limit, now_ms)
            for worker, user in [*limit.users.items()]:
                if user.source == source:
                    user.source = None
                    limit.withdraw(user, [*user.waiting])
                if user.source is None and not self._is_busy(user) and worker not in spent_by:
                    del limit.users[worker]
            if not limit.users:
                del self._limits[name]

    def status(self, group: str, now_ms: int) -> list[LimitStatus]:
        found = []
        for name, limit in sorted(self._limits.items()):
            users = [one for one in limit.users.values() if one.source is not None and (one.spent or self._is_busy(one))]
            if name.startswith(f"{group}/") and users:
                settings = _lowest(users)
                since_ms = min((next(iter(one.waiting.values())).since_ms for one in users if one.waiting), default=now_ms)
                status = LimitStatus(
                    name=name.removeprefix(f"{group}/"),
                    rate=settings.rate / COST_UNITS or None,
                    per_s=settings.per_ms / 1000,
                    concurrency=settings.concurrency or None,
                    spent=sum(self._spent_by(limit, now_ms).values()) / COST_UNITS,
                    running=sum(one.held for one in users),
                    waiting=sum(len(one.waiting) for one in users),
                    longest_wait_s=(now_ms - since_ms) / 1000,
                )
                found.append(status)
        return found

    def waited(self, sessions: Sequence[str], now_ms: int) -> dict[str, LimitWait]:
        found = {one: LimitWait("", now_ms - self._served_ms[one]) for one in sessions if one in self._served_ms}
        for name, limit in self._limits.items():
            waiting = limit.queue.among(sessions) + limit.renewals.among(sessions)
            found |= dict.fromkeys(waiting, LimitWait(name.partition("/")[2], 0))
        return found

    def _enqueue(self, limit: _SharedLimit, user: _LimitUser, declared: wire.Uses, now_ms: int) -> None:
        limit.withdraw(user, declared.withdrawn)
        if len(user.waiting) + len(declared.wanted) > WAITING_USES_MAX:
            raise ProtocolError("a worker has declared too many uses of a limit")
        for use in map(WantedUse._make, declared.wanted):
            user.waiting.setdefault(use.ticket, _QueuedUse(user, use, now_ms))
        for ticket in (*user.passed_over, *(ticket for ticket, _, _, _ in declared.wanted)):
            if (one := user.waiting.get(ticket)) is not None:
                limit.queue_of(one.use).add(one)
        user.passed_over.clear()

    def _is_listening(self, user: _LimitUser) -> bool:
        return user.source is not None and not self._clock.is_silent(user.heard_ms)

    def _is_busy(self, user: _LimitUser) -> bool:
        return bool(user.held or user.waiting) and not self._clock.is_silent(user.heard_ms)

    def _spent_by(self, limit: _SharedLimit, now_ms: int) -> dict[bytes, int]:
        def counts(one: _LimitUser) -> bool:
            last_use_ms = one.used_ms + (self._clock.silent_ms if one.held else 0)
            return self._is_listening(one) or now_ms <= last_use_ms + min(one.settings.per_ms, limit.per_ms)

        return {worker: one.spent for worker, one in limit.users.items() if one.spent and counts(one)}

    def _grant(self, limit: _SharedLimit, now_ms: int) -> dict[Any, list[int]]:
        given: dict[Any, list[int]] = {}
        if not (busy := [*filter(self._is_busy, limit.users.values())]):
            return given
        settings = _lowest(busy)
        held, spent = sum(one.held for one in busy), sum(self._spent_by(limit, now_ms).values())
        while (first := limit.next_use(is_full=0 < settings.concurrency <= held)) is not None:
            user, use, since_ms = first
            if user not in busy:
                limit.queue_of(use).discard(first)
                user.passed_over.append(use.ticket)
                continue
            # A cost can exceed another worker's lower rate. It then has a period to itself.
            if spent and 0 < settings.rate < spent + use.cost:
                break
            limit.queue_of(use).discard(user.waiting.pop(use.ticket), had_turn=True)
            held, spent = held + 1, spent + use.cost
            user.held += 1
            user.used_ms = now_ms
            user.spent += use.cost
            user.granted += 1
            user.in_flight.append(use.cost)
            given.setdefault(user.source, []).append(use.ticket)
            if since_ms < now_ms:
                self._served_ms[use.session] = now_ms
                self._served_ms.move_to_end(use.session)
            if len(self._served_ms) > SERVED_SESSIONS_MAX:
                self._served_ms.popitem(last=False)
        return given


def _lowest(users: Sequence[_LimitUser]) -> LimitSettings:
    settings = min((one.settings for one in users), key=lambda one: (not one.rate, one.rate))
    return settings._replace(concurrency=min(filter(None, (one.settings.concurrency for one in users)), default=0))
