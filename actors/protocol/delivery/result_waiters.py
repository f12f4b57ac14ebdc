"""Tracks which connections wait for the results of calls to durable actors, and matches them with the actors' commits.

Pure. A *source* is a client's connection.

- **Stored first.** A result is delivered only once the actor's commit is stored, so a caller never sees an effect that can be
  lost.
- **Listening.** A source can ask for the results of all its calls to certain actor classes (`listen`). The wait for each result
  starts when the call is acked. No worker has seen the call at that point, unless the ack is late (``streams``), so the commit
  with the result cannot be missed. The same holds for the awaited calls that a worker writes.
- **Late waiters.** A waiter is *late* if it starts to wait after the call was stored, so the call may already be handled. For a
  late waiter, a *lookup* also searches the log for the result.
- **Missing results.** If a commit has handled a call but has no result for it, the wait ends with None. For a late waiter, the
  lookup is repeated instead, because an earlier commit may have the result. A lookup is also used if the source cannot receive
  at the moment, so that its result need not be buffered.
- **The bound.** Once a source waits for `result_waiters_max` calls, its further requests are ignored. Its client is then told
  to repeat them (`is_full`).
- **Held results.** The results in a commit that forgets its actor are *held* until the worker has deleted the actor's messages,
  or has written the next commit. A caller that has such a result therefore finds the actor's idempotency keys free.
- **Cancellations.** A wait ends as soon as a commit lists its call as cancelled on request, even if the actor is parked at an
  earlier call.
- **Stalls.** A waiter is told when its call gets or loses a `Stall`, and keeps waiting. A source that asks again is told
  again.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.handler_sessions import CANCELLED_OUTCOME, Results, Stall, results_in_commit
from trilogue.actors.protocol.format.records import BODIES, SESSION
from trilogue.actors.protocol.ids import SESSION_BYTES_MAX
from trilogue.actors.protocol.limits import FixedLimits

CLASSES_MAX: Final = 4_096
"""The maximum number of actor classes that one source declares."""

type Returned = dict[Any, list[tuple[str, int, bytes | None]]]
"""{source: [(session, seq, outcome or None) …]}"""


class ResultLookup(NamedTuple):
    source: Any
    group: str
    session: str
    seqs: list[int]


class StallNotice(NamedTuple):
    source: Any
    session: str
    seq: int
    stall: Stall | None


class _Held(NamedTuple):
    """The cursor and the results of a commit that forgets its actor. `name` is a key of `ResultWaiters.actors`."""

    name: str
    cursor: int
    results: Results


class _AwaitedActor:
    __slots__ = ("group", "is_sorted", "late", "session", "stall", "waiters")

    def __init__(self, group: str, session: str) -> None:
        self.group = group
        self.session = session
        self.waiters: dict[int, list[Hashable]] = {}  # The sources that wait, by seq.
        self.late: set[int] | None = None  # The seqs that have a late waiter.
        self.is_sorted = True
        self.stall: tuple[int, Stall] | None = None  # With the seq of its call.


class ResultWaiters:
    def __init__(self, can_receive: Callable[[Any], bool], waiters_max: int = FixedLimits.result_waiters_max) -> None:
        self._waiters_max = waiters_max
        self.stalls: list[StallNotice] = []  # What the SessionActor must still send.
        self._can_receive = can_receive
        self.listeners: dict[Hashable, dict[str, str]] = {}  # {source: {actor class: group}}
        self.actors: dict[str, _AwaitedActor] = {}  # The keys are built by `_commits_of`.
        self._counts: defaultdict[Hashable, int] = defaultdict(int)  # Updating a `Counter` takes twice as long.
        self._held: dict[str, _Held] = {}  # By session, only for awaited actors.

    def listen(self, source: Hashable, groups: Mapping[str, str]) -> None:
        """Declare {actor class: group} for a source. Raises `ProtocolError` if the declaration is malformed."""
        known = self.listeners.setdefault(source, {})
        known.update(groups)
        names = (*groups, *groups.values())
        if len(known) > CLASSES_MAX or any(len(name) > SESSION_BYTES_MAX for name in names):
            raise ProtocolError("a LISTEN message has too long a name, or too many classes")

    def acked(self, source: Hashable, acks: Iterable[Sequence[Any]]) -> list[ResultLookup]:
        groups = self.listeners[source]
        lookups: list[ResultLookup] = []
        for session, _, _, count, first_seq, duplicate in acks:
            group = groups.get(session.partition("/")[0])
            if group is None or not first_seq:
                continue
            if duplicate:
                lookups += self.wait_late(source, group, session, range(first_seq, first_seq + count))
            elif self._counts[source] + count <= self._waiters_max:
                self._counts[source] += count
                actor = self._actor(group, session)
                # Waiters are not always added in seq order. Acks come grouped by source, and `wait_late` may add a future seq.
                if actor.waiters and first_seq < next(reversed(actor.waiters)):
                    actor.is_sorted = False
                for seq in (first_seq,) if count == 1 else range(first_seq, first_seq + count):
                    actor.waiters.setdefault(seq, []).append(source)
        return lookups

    def wait_late(self, source: Hashable, group: str, session: str, seqs: Iterable[int]) -> list[ResultLookup]:
        """Register a source as a waiter for calls that were stored earlier, unless it already waits for them."""
        new = []
        for seq in seqs:
            if self._counts[source] < self._waiters_max:
                actor = self._actor(group, session)
                if source not in (sources := actor.waiters.setdefault(seq, [])):
                    sources.append(source)
                    self._counts[source] += 1
                    actor.late = actor.late or set()
                    actor.is_sorted = False
                    actor.late.add(seq)
                    new.append(seq)
                elif actor.stall is not None and actor.stall[0] == seq:
                    self.stalls.append(StallNotice(source, session, *actor.stall))
        return [ResultLookup(source, group, session, new)] if new else []

    def is_waiting(self, source: Hashable, group: str, session: str, seq: int) -> bool:
        return (actor := self.actors.get(_commits_of(group, session))) is not None and source in actor.waiters.get(seq, ())

    def is_full(self, source: Hashable) -> bool:
        """Return whether `wait_late` ignores the source's further calls."""
        return self._counts.get(source, 0) >= self._waiters_max

    def committed(self, runs: Iterable[Sequence[Any]]) -> tuple[Returned, list[ResultLookup]]:
        """Return the awaited results in these newly committed runs, and the lookups that are still needed."""
        returned: Returned = {}
        lookups: list[ResultLookup] = []
        for run in runs:
            name = run[SESSION].rpartition("~")[0]
            if (actor := self.actors.get(name)) is not None:
                for body in run[BODIES]:
                    cursor, results, forgets, cancelled, stall = results_in_commit(body)
                    if forgets:
                        self._held[actor.session] = _Held(name, cursor, results)
                    else:
                        self._resolve(actor, cursor, results, returned, lookups)
                    if cancelled:
                        outcomes = {seq: CANCELLED_OUTCOME for seq in cancelled if seq in actor.waiters}
                        self._end_waits(actor, [*outcomes], outcomes, returned, lookups)
                    if stall is not None or actor.stall is not None:
                        self._note_stall(actor, cursor + 1, stall)
                if not actor.waiters:
                    self._drop(name)
        return returned, lookups

    def _note_stall(self, actor: _AwaitedActor, seq: int, stall: Stall | None) -> None:
        former, actor.stall = actor.stall, None if stall is None else (seq, stall)
        if actor.stall != former:
            self.stalls += (StallNotice(source, actor.session, seq, stall) for source in actor.waiters.get(seq, ()))

    def found_stall(self, lookup: ResultLookup, seq: int, stall: Stall | None) -> None:
        actor = self.actors.get(_commits_of(lookup.group, lookup.session))
        if stall is not None and actor is not None and lookup.source in actor.waiters.get(seq, ()):
            actor.stall = actor.stall or (seq, stall)
            self.stalls.append(StallNotice(lookup.source, lookup.session, seq, stall))

    def hold(self, lookup: ResultLookup, cursor: int, results: Results) -> None:
        """End a lookup that has found a commit to hold. Its source keeps waiting."""
        name = _commits_of(lookup.group, lookup.session)
        if name in self.actors:
            self._held.setdefault(lookup.session, _Held(name, cursor, results))

    def deleted(self, session: str, upto: int) -> tuple[Returned, list[ResultLookup]]:
        """Like `committed`, for the results that were held until the session is deleted up to the seq `upto`."""
        returned: Returned = {}
        lookups: list[ResultLookup] = []
        held = self._held.get(session)
        if held is not None and held.cursor <= upto:
            actor = self.actors[held.name]
            self._resolve(actor, held.cursor, held.results, returned, lookups)
            if not actor.waiters:
                self._drop(held.name)
        return returned, lookups

    def found(self, lookup: ResultLookup, seqs: Iterable[int]) -> None:
        """End the wait for these calls, because the lookup has their outcome or has failed."""
        name = _commits_of(lookup.group, lookup.session)
        if (actor := self.actors.get(name)) is not None:
            self._counts[lookup.source] -= self._remove(name, actor, lookup.source, seqs)

    def lost(self, source: Hashable) -> None:
        self.listeners.pop(source, None)
        if self._counts.pop(source, 0):
            for name, actor in [*self.actors.items()]:
                self._remove(name, actor, source, [*actor.waiters])

    def _actor(self, group: str, session: str) -> _AwaitedActor:
        name = _commits_of(group, session)
        return self.actors.get(name) or self.actors.setdefault(name, _AwaitedActor(group, session))

    def _drop(self, name: str) -> None:
        self._held.pop(self.actors.pop(name).session, None)

    def _resolve(
        self, actor: _AwaitedActor, cursor: int, results: Results, returned: Returned, lookups: list[ResultLookup]
    ) -> None:
        if self._held:
            self._held.pop(actor.session, None)
        if not actor.is_sorted:
            actor.waiters = dict(sorted(actor.waiters.items()))
            actor.is_sorted = True
        handled = []
        for seq in actor.waiters:
            if seq > cursor:
                break
            handled.append(seq)
        self._end_waits(actor, handled, results, returned, lookups)

    def _end_waits(
        self, actor: _AwaitedActor, seqs: list[int], results: Results, returned: Returned, lookups: list[ResultLookup]
    ) -> None:
        for seq in seqs:
            outcome = results.get(seq)
            is_late = actor.late is not None and seq in actor.late
            for source in actor.waiters.pop(seq):
                self._counts[source] -= 1
                if (outcome is None and is_late) or not self._can_receive(source):
                    lookups.append(ResultLookup(source, actor.group, actor.session, [seq]))
                else:
                    returned.setdefault(source, []).append((actor.session, seq, outcome))
        if actor.late:
            actor.late.difference_update(seqs)

    def _remove(self, name: str, actor: _AwaitedActor, source: Hashable, seqs: Iterable[int]) -> int:
        removed = 0
        for seq in seqs:
            if source in (sources := actor.waiters.get(seq, [])):
                sources.remove(source)
                removed += 1
                if not sources:
                    del actor.waiters[seq]
                    if actor.late:
                        actor.late.discard(seq)
        if not actor.waiters:
            self._drop(name)
        return removed


def _commits_of(group: str, session: str) -> str:
    """Return the name of the session that holds an actor's commits, without the suffix that selects its partition."""
    return f"{handler_sessions.COMMITS}{group}/{handler_sessions.plain_name(session)}"
