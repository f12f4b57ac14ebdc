"""Decides when a partition's sessions begin, and counts what they do for their ``parties``.

A session is *active* from its turn until it is idle, needs a second call, or waits for a delay or for other actors. It is
*starting* while it is active, except while its call runs in a task. It is *waiting* once its call or its delay has turned out
to be long. It is also *queued*, and not active, while its call waits only for a permit, a thread or a named limit.

- Sources take turns, and so do the parties of a source. A party that may not begin a session is passed over.
- A source with fewer than `light_sessions_max` active sessions is served at once, and its sessions are *prompt*. Any other
  waits while `starting_sessions_max` sessions are starting, or while its method could fill all slots and it has its share of
  them. It leaves a few slots to its light parties, and room in the checkpoint, so that alarms keep firing.
- *Held back.* A party is *held back* while `party_sessions_max` of its sessions are queued: more would only take memory. While
  `waiting_sessions_max` sessions wait, all its waiting sessions count.
- If small parties add a quarter to that, whole methods are held back. Awaited calls end other waits, so they are held back only
  by a method that has `waiting_sessions_max` queued sessions.
- *Deferred alarms.* An alarm has no party. So a handler's alarms are *deferred* while `waiting_sessions_max` of its sessions
  wait for anything but actors.

A worker reads its feed much faster than it runs handlers. So it reads ahead, and keeps the sessions that have not begun in a
*backlog*:

- Each party's sessions begin in the order of the log.
- A session that begins gets all its queued runs, from every party. So a party's backlog lists a session only once, and under
  overload each turn handles more messages, instead of the backlog growing.
- If memory is full, the runs of parties with long backlogs are refused. They are read from a store later. Runs from a store
  have memory of their own, so they advance however many new runs arrive.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.commit import pack
from trilogue.durable.workers.rules.effects import CallHandlerEffect, HandledSession
from trilogue.durable.workers.rules.parties import Parties, PartyLoad, PlacePool, SourceLoad

SHORT_QUEUE_RUNS_MAX: Final = 64
TURN_OVERHEAD_BYTES: Final = 400
QUEUE_OVERHEAD_BYTES: Final = 1_200


class Arrival(NamedTuple):
    """How runs have arrived: in frames after `above`, from a store (`is_old`), or before any other worker saw them."""

    above: int
    is_old: bool
    is_unseen: bool


class Backlog:
    def __init__(self, limits: Limits) -> None:
        # The packed runs of each session. Unlike lists, bytes add nothing to the pauses of the garbage collector.
        self.queued: dict[str, bytearray] = {}
        self.sources: OrderedDict[SourceLoad, None] = OrderedDict()  # Those with backlogs, in the order of their turns.
        self._new_bytes = self._old_bytes = 0
        self._bytes_max = limits.busy_bytes_max // 4

    @property
    def is_full(self) -> bool:
        return self._new_bytes > self._bytes_max

    @property
    def wants_old_runs(self) -> bool:
        return self._old_bytes <= self._bytes_max

    @property
    def oldest_frame(self) -> int | None:
        """A frame that precedes all queued runs, or None if there are none."""
        heads = (next(iter(party.backlog.values())) for source in self.sources for party in source.backlog)
        return min((above for above, _ in heads), default=None)

    def add(self, party: PartyLoad, run: Run, headers: Sequence[bytes], arrival: Arrival, *, may_refuse: bool) -> bool:
        """Queue a run. Return False if it is refused."""
        session, queue, source = run.session, party.backlog, party.source
        above, runs = queue.get(session) or (arrival.above, 0)
        if may_refuse and self.is_full:
            is_long = len(queue) * (runs or 1) >= SHORT_QUEUE_RUNS_MAX
            is_crowded = not queue and len(source.backlog) >= SHORT_QUEUE_RUNS_MAX
            if self._new_bytes > self._bytes_max * (1 if is_long else 1.5 if is_crowded else 2):
                return False
        if arrival.is_old:
            run, headers = run._replace(bodies=[b""] * len(run.bodies)), ()
        packed = pack((run, headers, arrival))
        self.queued.setdefault(session, bytearray()).extend(packed)
        size = len(packed) if runs else len(packed) + len(session) + TURN_OVERHEAD_BYTES
        if not queue:
            source.backlog[party] = self.sources[source] = None
            size += QUEUE_OVERHEAD_BYTES
        queue[session] = above, runs + 1
        self._count(source, size)
        return True

    def pop(self, party: PartyLoad) -> str:
        """Use up the party's turn, and return the session of its next run.

        The session is no longer in `queued` if it has begun for another reason.
        """
        session, _ = party.backlog.popitem(last=False)
        source, size = party.source, len(session) + TURN_OVERHEAD_BYTES
        if party.backlog:
            source.backlog.move_to_end(party)
        else:
            del source.backlog[party]
            size += QUEUE_OVERHEAD_BYTES
        self._count(source, -size)
        if source.backlog:
            self.sources.move_to_end(source)
        else:
            del self.sources[source]
        return session

    def take(self, session: str) -> Iterator[tuple[Run, Sequence[bytes], Arrival]]:
        """Remove a queued session, and yield its runs with their headers."""
        unpacker = msgpack.Unpacker(max_buffer_size=0, read_size=len(packed := self.queued.pop(session)))
        unpacker.feed(packed)
        end = 0
        for run, headers, fields in unpacker:
            arrival = tuple.__new__(Arrival, fields)
            start, end = end, unpacker.tell()
            self._count(arrival, start - end)
            yield tuple.__new__(Run, run), headers, arrival

    def clear(self) -> None:
        for source in self.sources:
            for party in source.backlog:
                party.backlog.clear()
            source.backlog.clear()
        self.sources.clear()
        self.queued.clear()
        self._new_bytes = self._old_bytes = 0

    def _count(self, source: SourceLoad | Arrival, size_bytes: int) -> None:
        if source.is_old:
            self._old_bytes += size_bytes
        else:
            self._new_bytes += size_bytes


class Alarm(NamedTuple):
    """Makes the worker look at a session. A *bookmark* stands in for the session's entry in a checkpoint."""

    due_us: int
    session: str
    is_bookmark: bool = False


def pool_with_reserves(size: int, limits: Limits, party_max: int | None = None) -> PlacePool:
    return PlacePool(size, reserve=size // limits.places_per_reserve_min, party_max=party_max)


class CallScheduler:
    def __init__(self, limits: Limits) -> None:
        slots, threads = limits.calls_at_once_max, limits.step_threads_max
        self._light_max, self._starting_max = limits.light_sessions_max, limits.starting_sessions_max
        self._party_max, self._waiting_max = limits.party_sessions_max, limits.waiting_sessions_max
        self.parties = Parties()
        self.backlog = Backlog(limits)
        self.slots = pool_with_reserves(slots, limits)
        self.threads = pool_with_reserves(threads, limits, party_max=threads + limits.party_sessions_max)
        self.starting: set[HandledSession] = set()
        self.waiting: dict[HandledSession, bool] = {}  # With whether it has awaited actors.
        self.deferred: dict[str, OrderedDict[str, Alarm]] = {}  # By handler and session.
        self._queued: dict[HandledSession, bool] = {}  # With whether it will be active again.
        self._waiting_by_handler = Counter[str]()
        self._heavy_slots = slots - slots // limits.places_per_reserve_min
        self._working_max = limits.checkpoint_sessions_max * 3 // 4

    # ------------------------------------------------------------------ whose turn it is

    def has_turn(self, party: PartyLoad, working: int) -> bool:
        """Return whether one more of the party's sessions may begin, while `working` busy sessions do not wait."""
        if party.waiting >= self._party_max and self._counted(party) >= self._party_max:
            return False
        slots = self.slots.size if party.active < self._light_max else self._heavy_slots
        return self._has_room(party.source, slots, working)

    def next_party(self, working: int) -> PartyLoad | None:
        for source in self.backlog.sources:
            if self._has_room(source, self.slots.size, working):
                for party in source.backlog:  # Only parties with many sessions are passed over, so this is brief.
                    if self.has_turn(party, working):
                        return party
        return None

    def _has_room(self, source: SourceLoad, slots: int, working: int) -> bool:
        method = source.method
        if method.waiting >= self._party_max and self._is_crowded_out(source):
            return False
        if source.active < self._light_max:
            return len(self.starting) < 2 * self._starting_max
        has_slot = method.active < slots or source.active * method.active_sources < slots
        return has_slot and working < self._working_max and len(self.starting) < self._starting_max

    def _counted(self, party: PartyLoad) -> int:
        return party.waiting if len(self.waiting) >= self._waiting_max else party.queued

    def _is_crowded_out(self, source: SourceLoad) -> bool:
        if source.is_awaited:
            return source.method.queued >= self._waiting_max
        is_full = 4 * len(self.waiting) >= 5 * self._waiting_max
        return is_full and source.method.waiting >= self._party_max

    def held_back(self) -> Iterator[str]:
        """Describe the work that a bound holds back. A party is listed from half its bound on, because its count varies."""
        for pattern in self.deferred:
            yield f"the timers and retries of {pattern}, until fewer of its sessions wait"
        if not self.backlog.wants_old_runs:
            yield "the messages that a worker has yet to read from the log, until its backlog is smaller"
        for source in self.backlog.sources:
            pattern = source.method.pattern
            if self._is_crowded_out(source):
                yield f"new work for {pattern}, until fewer of its sessions wait"
            elif 2 * source.method.waiting >= self._party_max:
                for party in source.backlog:
                    if 2 * self._counted(party) >= self._party_max:
                        cause = " for a limit, a permit or a thread" if 2 * party.queued >= self._party_max else ""
                        sender = f"the sender {party.sender!r}" if party.sender else "a client"
                        yield f"further work of {sender} for {pattern}, until fewer of its calls wait{cause}"

    # ------------------------------------------------------------------ what the sessions do

    def begin(self, handled: HandledSession, party: PartyLoad) -> None:
        handled.party, handled.source_key = party, party.source.key
        handled.is_prompt = party.source.active < self._light_max and not party.queued
        handled.has_had_call = False
        _count_active(handled, party, 1)
        self.starting.add(handled)

    def end_turn(self, handled: HandledSession) -> None:
        handled.is_prompt = False
        if handled.is_active and handled.party is not None:
            _count_active(handled, handled.party, -1)
            self.starting.discard(handled)
        elif handled in self._queued:
            self._queued[handled] = False

    def detach(self, effect: CallHandlerEffect) -> PartyLoad:
        """Note that the call runs in a task, and return its party."""
        handled = effect.handled
        self.starting.discard(handled)
        if handled.party is None or not handled.is_active:
            self._count_waiting(handled, -(handled in self.waiting))
            handled.party = self._party_of(effect)
            self._count_waiting(handled, handled in self.waiting)
        if not handled.source_key or handled.fired_us:  # No turn limits such calls, so many may wait for a slot.
            self.begin_wait(handled)
        return handled.party

    def _party_of(self, effect: CallHandlerEffect) -> PartyLoad:
        handler = effect.handled.handler
        if effect.commit.parked is not None or effect.handled.tries:
            return self.parties.of_alarm(handler, "retries")
        if effect.timer:
            return self.parties.of_alarm(handler, "timers" if handler.runner is None else effect.timer.partition(":")[0])
        run = effect.runs[0]
        return self.parties.of_message(run.sender_id, run.bodies[effect.commit.cursor + 1 - run.first_seq], handler)

    def set_queued(self, handled: HandledSession, is_queued: bool) -> None:
        """Note whether the session's detached call waits only for a permit, a thread or a named limit."""
        if (party := handled.party) is None or is_queued == (handled in self._queued):
            return
        party.queued += 1 if is_queued else -1
        party.source.method.queued += 1 if is_queued else -1
        if is_queued:
            self.begin_wait(handled)
            self._queued[handled] = handled.is_active
            if handled.is_active:
                _count_active(handled, party, -1)
        elif self._queued.pop(handled):
            _count_active(handled, party, 1)

    def begin_wait(self, handled: HandledSession, *, awaits_actors: bool = False) -> None:
        if handled not in self.waiting:
            self.waiting[handled] = False
            self._count_waiting(handled, 1)
            self._waiting_by_handler[handled.handler.pattern] += 1
        if awaits_actors and not self.waiting[handled]:
            self.waiting[handled] = True
            self._waiting_by_handler[handled.handler.pattern] -= 1

    def end_wait(self, handled: HandledSession) -> None:
        self.set_queued(handled, False)
        self._count_waiting(handled, -1)
        self._waiting_by_handler[handled.handler.pattern] -= not self.waiting.pop(handled)

    def _count_waiting(self, handled: HandledSession, change: int) -> None:
        if (party := handled.party) is not None:
            party.waiting += change
            party.source.method.waiting += change

    # ------------------------------------------------------------------ alarms (*deferred alarms*)

    def defers(self, pattern: str, alarm: Alarm) -> bool:
        """Keep a handler's due alarm and return True, or return False if it may fire now."""
        if self._waiting_by_handler[pattern] < self._waiting_max:
            return False
        alarms = self.deferred.setdefault(pattern, OrderedDict())
        alarms[alarm.session] = max(alarm, alarms.get(alarm.session, alarm))
        return True

    def released(self) -> Iterator[Alarm]:
        for pattern, alarms in [*self.deferred.items()]:
            for _ in range(min(len(alarms), self._waiting_max - self._waiting_by_handler[pattern])):
                yield alarms.popitem(last=False)[1]
            if not alarms:
                del self.deferred[pattern]


def _count_active(handled: HandledSession, party: PartyLoad, change: int) -> None:
    source = party.source
    handled.is_active = change > 0
    party.active += change
    source.method.active += change
    source.method.active_sources += (source.active + change > 0) - (source.active > 0)
    source.active += change
