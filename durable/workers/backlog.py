"""The sessions that have new messages, but on which a partition's worker has not begun. Decides whose turn it is. Pure.

A worker reads its feed much faster than it runs handlers. So it reads ahead, and begins only a few sessions at a time. Rules:

1. A *party* is the work that one client, or one handler group, causes for one handler. For an actor class, each method and each
   kind of call is a party of its own. So is work that was read from a store. Parties take turns, and so do the senders of a
   party. Each sender's sessions begin in the order of the log.
2. A session is *active* from its turn until it is idle, needs a second call, or waits for a delay or for other actors.
   It is *starting* while it is active, except while its call runs in a task.
3. A party with fewer than `PROMPT_SESSIONS_MAX` active sessions is served at once, and its sessions are *prompt*. Any other
   waits while `STARTING_SESSIONS_MAX` sessions are starting, or while it has its share of `calls_at_once_max`. It also leaves
   room in the checkpoint, so that alarms keep firing. A party also waits while too many of its sessions do (``waits``),
   or while `LIMITED_SESSIONS_MAX` of them wait for named limits: more would only take memory and time from the running ones.
4. A session that begins gets all its queued runs, from every sender. So a sender's queue lists a session only once, and
   under overload each turn handles more messages, instead of the queue growing.
5. If memory is full, the runs of senders with long queues are refused. They are read from a store later. Runs from a store have
   memory of their own, so they advance however many new runs arrive.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.actors.protocol.limits import Limits
from trilogue.client.calls.call_messages import CALL, kind_and_method
from trilogue.client.commits.commits import pack
from trilogue.durable.workers.effects import HandledSession, PartyQueues
from trilogue.durable.workers.waits import WaitingSessions

if TYPE_CHECKING:
    from trilogue.durable.handlers.group import Handler

PROMPT_SESSIONS_MAX: Final = 8
STARTING_SESSIONS_MAX: Final = 256
LIMITED_SESSIONS_MAX: Final = 256
SHORT_QUEUE_RUNS_MAX: Final = 64
TURN_OVERHEAD_BYTES: Final = 400
QUEUE_OVERHEAD_BYTES: Final = 1_200
_AWAITED: Final = pack(CALL)


class Arrival(NamedTuple):
    """How runs have arrived: in frames after `above`, from a store (`is_old`), or before any other worker saw them."""

    above: int
    is_old: bool
    is_unseen: bool


class Backlog:
    """One partition's queued runs, and the turns of their parties."""

    def __init__(self, limits: Limits) -> None:
        # The packed runs of each session. Unlike lists, bytes add nothing to the pauses of the garbage collector.
        self.queued: dict[str, bytearray] = {}
        self.starting: set[HandledSession] = set()
        self.waits = WaitingSessions()
        self._parties: dict[Hashable, PartyQueues] = {}
        self._waiting: OrderedDict[PartyQueues, None] = OrderedDict()  # The parties with queues, in the order of their turns.
        self._new_bytes = self._old_bytes = 0
        self._bytes_max = limits.busy_bytes_max // 4
        self._active_max = limits.calls_at_once_max - limits.calls_at_once_max // 64  # The rest is for prompt sessions.
        self._busy_max = limits.checkpoint_sessions_max * 3 // 4

    # ------------------------------------------------------------------ turns

    def party_of(self, run: Run, handler: Handler, *, is_old: bool) -> PartyQueues:
        """Return the run's party. Pass it to `begin` or to `add` next."""
        sender_id = run.sender_id
        origin = sender_id.partition("/")[0] if sender_id[0] == "@" else sender_id[-OUTBOX_ID_HEX_DIGITS:]
        call = b"" if handler.runner is None else kind_and_method(run.bodies[0])
        key = origin, handler.pattern, call, is_old
        if (party := self._parties.get(key)) is None:
            is_awaited = sender_id[0] == "@" and call.startswith(_AWAITED)
            party = self._parties[key] = PartyQueues(key, (handler.pattern, call), is_old, is_awaited)
        return party

    def has_turn(self, party: PartyQueues, busy: int) -> bool:
        """Return whether one more of the party's sessions may begin, while `busy` sessions are busy (rule 3)."""
        if len(party.limited) >= LIMITED_SESSIONS_MAX or (self.waits.sessions and self.waits.holds_back(party)):
            return False
        if party.active < PROMPT_SESSIONS_MAX:
            return len(self.starting) < 2 * STARTING_SESSIONS_MAX
        is_below_share = party.active * (len(self._waiting) + (not party.queues)) < self._active_max
        return len(self.starting) < STARTING_SESSIONS_MAX and is_below_share and busy < self._busy_max

    def next_party(self, busy: int) -> PartyQueues | None:
        """Return the first waiting party that may begin a session."""
        if self._waiting and len(self.starting) < 2 * STARTING_SESSIONS_MAX:
            return next((party for party in self._waiting if self.has_turn(party, busy)), None)
        return None

    def begin(self, handled: HandledSession, party: PartyQueues) -> None:
        """Count the session as active."""
        handled.party, handled.party_key = party, party.key
        handled.party_method = party.method
        handled.is_prompt = party.active < PROMPT_SESSIONS_MAX
        handled.has_had_call = False
        party.active += 1
        self.starting.add(handled)

    def finish(self, handled: HandledSession) -> None:
        """Stop counting the session as active, if it is."""
        if (party := handled.party) is None:
            return
        handled.party = None
        handled.is_prompt = False
        party.active -= 1
        if party.limited:
            party.limited.pop(handled, None)
        self.starting.discard(handled)
        self.release(party)

    def count_limit_waits(self, handled: HandledSession | None, change: int) -> None:
        """Add to the number of uses of named limits for which the session waits, if it is active."""
        if (
            handled is not None
            and (party := handled.party) is not None
            and (uses := party.limited.pop(handled, 0) + change) > 0
        ):
            party.limited[handled] = uses

    # ------------------------------------------------------------------ queues

    @property
    def is_waiting(self) -> bool:
        """Whether any party has a queue."""
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        """Whether the runs from the feed have used up their memory."""
        return self._new_bytes > self._bytes_max

    @property
    def wants_old_runs(self) -> bool:
        """Whether there is memory for more runs from a store."""
        return self._old_bytes <= self._bytes_max

    @property
    def oldest_frame(self) -> int | None:
        """A frame that precedes all queued runs, or None if there are none."""
        heads = (next(iter(queue.values())) for party in self._waiting for queue in party.queues.values())
        return min((above for above, _ in heads), default=None)

    def add(self, party: PartyQueues, run: Run, headers: Sequence[bytes], arrival: Arrival, *, may_refuse: bool) -> bool:
        """Queue a run. Return False if it is refused (rule 5)."""
        session, queue = run.session, party.queues.get(run.sender_id)
        above, runs = (queue and queue.get(session)) or (arrival.above, 0)
        if may_refuse and self.is_full:
            is_long = queue is not None and len(queue) * (runs or 1) >= SHORT_QUEUE_RUNS_MAX
            is_crowded = queue is None and len(party.queues) >= SHORT_QUEUE_RUNS_MAX
            if self._new_bytes > self._bytes_max * (1 if is_long else 1.5 if is_crowded else 2):
                self.release(party)
                return False
        if arrival.is_old:
            run, headers = run._replace(bodies=[b""] * len(run.bodies)), ()
        packed = pack((run, headers, arrival))
        self.queued.setdefault(session, bytearray()).extend(packed)
        size = len(packed) if runs else len(packed) + len(session) + TURN_OVERHEAD_BYTES
        if queue is None:
            queue = party.queues[run.sender_id] = OrderedDict()
            self._waiting[party] = None
            size += QUEUE_OVERHEAD_BYTES
        queue[session] = above, runs + 1
        self._count(party, size)
        return True

    def pop(self, party: PartyQueues) -> str:
        """Use up a waiting party's turn, and return the session of its next run. Call `begin` or `release` next.

        The session is no longer in `queued` if it has begun for another reason (rule 4).
        """
        sender_id, queue = next(iter(party.queues.items()))
        session, _ = queue.popitem(last=False)
        size = len(session) + TURN_OVERHEAD_BYTES
        if queue:
            party.queues.move_to_end(sender_id)
        else:
            del party.queues[sender_id]
            size += QUEUE_OVERHEAD_BYTES
        self._count(party, -size)
        if party.queues:
            self._waiting.move_to_end(party)
        else:
            del self._waiting[party]
        return session

    def release(self, party: PartyQueues) -> None:
        """Forget the party if it has no work."""
        if not party.active and not party.queues:
            del self._parties[party.key]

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
        """Drop all queued runs."""
        for party in self._waiting:
            party.queues.clear()
            self.release(party)
        self._waiting.clear()
        self.queued.clear()
        self._new_bytes = self._old_bytes = 0

    def _count(self, source: PartyQueues | Arrival, size_bytes: int) -> None:
        if source.is_old:
            self._old_bytes += size_bytes
        else:
            self._new_bytes += size_bytes
