"""A worker's uses of one named limit. ``protocol.delivery.named_limits`` describes the table that grants them.

- A service counts a request when it arrives, and delays can bunch requests. So a cost counts for one period from the latest
  moment at which its request has probably arrived.
- That is the end of a brief use. A slow service takes most of its time after the arrival, so only the time by which a use
  exceeds the *usual* duration counts as a delay, with a margin, and up to `DELAY_S_MAX`. New connections or a busy worker delay
  a whole burst, so the usual duration is the shortest one in several recent samples.
- A worker that was silent for too long may have lost a grant before reading it. It asks again.
- A request needs several turns of the event loop to leave. So a use's *lead*, the time of its first `LEAD_TURNS` turns, is the
  worker's own delay, however long or usual it is. Only the time after it is compared with the usual duration.
- A cost that still counts can be *pinned*, because its request is yet to come. Its use begins again after the last pin.
"""

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from itertools import count
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.delivery.named_limits import RENEWAL, WAITING_USES_MAX, WantedUse
from trilogue.durable.handlers.limit import RenewedCost, ReturningCost
from trilogue.wire import LimitSettings

DELAY_S_MAX: Final = 1.0
LEAD_TURNS: Final = 16
MARGINS_PER_PERIOD: Final = 20
EXPIRIES_PER_PERIOD_MAX: Final = 200
SAMPLE_S: Final = 1.0
SAMPLES_MIN: Final = 4
SAMPLES_MAX: Final = 60
DECLARED_USES_MAX: Final = 1_000  # In one message.
_PARTY_PREFIXES: Final[dict[type, str]] = {RenewedCost: RENEWAL, ReturningCost: "\1"}  # Each makes a party of its own.


@dataclass(slots=True, eq=False)
class CostExpiry:
    """The sum of the costs that stop counting at one time."""

    cost: int = 0
    has_passed: bool = False


@dataclass(slots=True, eq=False)
class OwnUse:
    """A use from its request to its end. It implements `GrantedUse`."""

    owner: LimitUses
    wanted: WantedUse
    granted: asyncio.Future[None]
    began_s: float | None = None
    lead_s: float = math.inf
    needs_expiry: bool = False
    overdue: asyncio.TimerHandle | None = None
    expiry: CostExpiry | None = None
    pins: int = 0
    is_refunded: bool = False
    on_end: Callable[[OwnUse], None] | None = None  # It is called once.

    @property
    def is_recent(self) -> bool:
        return self.lead_s == math.inf

    def __call__(self) -> None:
        self._tell_end()
        self.owner._release(self)

    def refund(self) -> None:
        self._tell_end()
        if not self.is_refunded:
            self.is_refunded = True
            self.owner._refund(self)

    def _tell_end(self) -> None:
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end(self)

    def pin(self) -> bool:
        """Keep the cost counting until `unpin`, or return False if it has expired."""
        if self.expiry is not None:
            if self.expiry.has_passed:
                return False
            self.expiry.cost -= self.wanted.cost
            self.expiry = None
            self.needs_expiry = True
        self.pins += 1
        self.cancel_overdue()
        return True

    def unpin(self) -> None:
        self.pins -= 1
        self.owner._restart(self)

    def cancel_overdue(self) -> None:
        if self.overdue is not None:
            self.overdue.cancel()
            self.overdue = None


@dataclass(slots=True)
class _DurationSample:
    """The shortest use and the shortest lead among the uses that end before `ends_s`."""

    ends_s: float
    took_s: float
    lead_s: float


class LimitUses:
    """`on_change` must cause a call of `declarations`. The table drops a worker that is silent for `silent_s`."""

    def __init__(self, settings: LimitSettings, silent_s: float, on_change: Callable[[], None]) -> None:
        self.settings = settings
        self._silent_s = silent_s
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._tickets = count()
        self._undeclared: OrderedDict[int, OwnUse] = OrderedDict()
        self._declared: dict[int, OwnUse] = {}
        self._withdrawn: list[int] = []
        self._held = self._spent = self._received = 0
        self._expiring: dict[float, CostExpiry] = {}  # By their times.
        self._usual_s = 0.0
        self._samples: deque[_DurationSample] = deque(maxlen=SAMPLES_MAX)
        self._spent_by: dict[bytes, int] = {}
        self._passed_on: dict[bytes, int] = {}
        self._heard_s = self._declared_s = self._loop.time()

    @property
    def is_active(self) -> bool:
        """Whether the table must hear from this worker regularly."""
        return bool(self._held or self._spent or self._declared or self._undeclared)

    async def acquire(self, cost: int, party: str, session: str) -> OwnUse:
        wanted = WantedUse(next(self._tickets), int(cost), _PARTY_PREFIXES.get(type(cost), "") + party, session)
        use = self._undeclared[wanted.ticket] = OwnUse(self, wanted, self._loop.create_future())
        self._on_change()
        try:
            await use.granted
        except asyncio.CancelledError:
            self._undeclared.pop(use.wanted.ticket, None)
            if self._declared.pop(use.wanted.ticket, None) is not None:
                self._withdrawn.append(use.wanted.ticket)
            if use.began_s is not None:
                use.refund()
            self._on_change()
            raise
        return use

    def close(self) -> None:
        """End the waits of threads and stray tasks, which outlive the worker's calls."""
        for use in (*self._declared.values(), *self._undeclared.values()):
            use.granted.cancel()

    # ------------------------------------------------------------------ the table

    def reconnected(self) -> None:
        """Declare everything again, because the connection is new."""
        self._ask_again()
        self._withdrawn.clear()
        self._received = 0
        self._passed_on = self._spent_by if self._loop.time() < self._heard_s + self._per_s else {}

    def declarations(self, worker: bytes) -> Iterator[wire.Uses]:
        """Yield the messages that bring the table up to date."""
        self._check_silence()
        while True:
            room = min(len(self._undeclared), DECLARED_USES_MAX, WAITING_USES_MAX - len(self._declared))
            new = dict(self._undeclared.popitem(last=False) for _ in range(room))
            self._declared |= new
            wanted = [one.wanted for one in new.values()]
            withdrawn, self._withdrawn = self._withdrawn, []
            spent_by, self._passed_on = self._passed_on, {}
            self._declared_s = self._loop.time()
            yield wire.Uses(self.settings, worker, self._held, self._spent, self._received, wanted, withdrawn, spent_by)
            if room < DECLARED_USES_MAX:
                return

    def granted(self, grant: wire.UsesGranted) -> None:
        self._check_silence()
        self._spent_by, self._heard_s = grant.spent_by, self._loop.time()
        self._received += len(grant.tickets)
        begun = []
        for ticket in grant.tickets:
            if (use := self._declared.pop(ticket, None)) is None or use.granted.done():
                self._on_change()
            else:
                self._begin(use, self._heard_s)
                begun.append(use)
        if begun and self.settings.rate:
            self._await_lead(begun, self._heard_s, LEAD_TURNS)

    def _check_silence(self) -> None:
        if self._declared and self._loop.time() >= self._declared_s + self._silent_s:
            self._ask_again()

    def _ask_again(self) -> None:
        """Give the declared uses new tickets, so that no earlier grant applies to them."""
        while self._declared:
            ticket, use = self._declared.popitem()
            self._withdrawn.append(ticket)
            use.wanted = use.wanted._replace(ticket=next(self._tickets))
            self._undeclared[use.wanted.ticket] = use
            self._undeclared.move_to_end(use.wanted.ticket, last=False)

    # ------------------------------------------------------------------ costs

    @property
    def _per_s(self) -> float:
        return self.settings.per_ms / 1000

    def _begin(self, use: OwnUse, now_s: float) -> None:
        use.began_s = now_s
        use.granted.set_result(None)
        if use.wanted.is_renewal:
            self._on_change()  # The table counts each grant in flight as held.
        else:
            self._held += 1
        self._spent += use.wanted.cost
        use.needs_expiry = bool(use.wanted.cost)

    def _restart(self, use: OwnUse) -> None:
        use.began_s, use.lead_s = self._loop.time(), math.inf
        if use.needs_expiry and not self._loop.is_closed():
            self._await_lead([use], use.began_s, LEAD_TURNS)

    def _await_lead(self, uses: list[OwnUse], began_s: float, turns: int) -> None:
        if turns:
            self._loop.call_soon(self._await_lead, uses, began_s, turns - 1)
            return
        patience_s = self._per_s if self._usual_s >= self._per_s else self._usual_s + DELAY_S_MAX
        for use in uses:
            if use.began_s == began_s:
                use.lead_s = self._loop.time() - began_s
                if use.needs_expiry and not use.pins and use.overdue is None:
                    use.overdue = self._loop.call_later(patience_s, self._set_expiry, use)

    def _release(self, use: OwnUse) -> None:
        assert use.began_s is not None
        self._held -= not use.wanted.is_renewal
        self._set_expiry(use)
        self._on_change()
        self._note_duration(self._loop.time() - use.began_s, use.lead_s)

    def _refund(self, use: OwnUse) -> None:
        self._held -= not use.wanted.is_renewal
        if use.pin():
            self._spent -= use.wanted.cost
        use.needs_expiry = False
        self._on_change()

    def _note_duration(self, took_s: float, lead_s: float) -> None:
        samples, lead_s = self._samples, min(lead_s, took_s)
        if not samples or self._loop.time() >= samples[-1].ends_s:
            samples.append(_DurationSample(self._loop.time() + SAMPLE_S, math.inf, math.inf))
        sample = samples[-1]
        if took_s < sample.took_s or lead_s < sample.lead_s:
            sample.took_s, sample.lead_s = min(sample.took_s, took_s), min(sample.lead_s, lead_s)
            # The minima are separate, because one stall after a request has left must not make the service look fast.
            if len(samples) > SAMPLES_MIN:
                self._usual_s = min(one.took_s for one in samples) - min(one.lead_s for one in samples)

    def _set_expiry(self, use: OwnUse) -> None:
        if use.needs_expiry:
            use.needs_expiry = False
            use.cancel_overdue()
            use.expiry = self._expiry_of(use)
            use.expiry.cost += use.wanted.cost

    def _expiry_of(self, use: OwnUse) -> CostExpiry:
        """Return from when the cost counts: the latest moment at which its request has probably arrived."""
        assert use.began_s is not None
        took_s, step_s = self._loop.time() - use.began_s, self._per_s / EXPIRIES_PER_PERIOD_MAX
        unusual_s = max(0, took_s - use.lead_s - self._usual_s) + self._per_s / MARGINS_PER_PERIOD
        delay_s = min(took_s, use.lead_s + min(unusual_s, DELAY_S_MAX))
        at_s = math.ceil((use.began_s + delay_s + self._per_s) / step_s) * step_s
        if at_s not in self._expiring:
            self._loop.call_at(at_s, self._expire, at_s, context=Context())
            self._expiring[at_s] = CostExpiry()
        return self._expiring[at_s]

    def _expire(self, at_s: float) -> None:
        expiry = self._expiring.pop(at_s)
        expiry.has_passed = True
        self._spent -= expiry.cost
        self._on_change()
