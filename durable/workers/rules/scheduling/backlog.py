"""The sessions that have new messages, but on which a partition's worker has not begun.

A worker reads its feed much faster than it runs handlers. So it reads ahead, and begins only a few sessions at a time. Rules:

1. Each party's sessions begin in the order of the log.
2. A session that begins gets all its queued runs, from every party. So a party's backlog lists a session only once, and
   under overload each turn handles more messages, instead of the backlog growing.
3. If memory is full, the runs of parties with long backlogs are refused. They are read from a store later. Runs from a store
   have memory of their own, so they advance however many new runs arrive.
"""

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.commit import pack
from trilogue.durable.workers.rules.scheduling.parties import PartyLoad, SourceLoad

SHORT_QUEUE_RUNS_MAX: Final = 64
TURN_OVERHEAD_BYTES: Final = 400
QUEUE_OVERHEAD_BYTES: Final = 1_200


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
        self.sources: OrderedDict[SourceLoad, None] = OrderedDict()  # Those with backlogs, in the order of their turns.
        self._new_bytes = self._old_bytes = 0
        self._bytes_max = limits.busy_bytes_max // 4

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
        heads = (next(iter(party.backlog.values())) for source in self.sources for party in source.backlog)
        return min((above for above, _ in heads), default=None)

    def add(self, party: PartyLoad, run: Run, headers: Sequence[bytes], arrival: Arrival, *, may_refuse: bool) -> bool:
        """Queue a run. Return False if it is refused (rule 3)."""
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

        The session is no longer in `queued` if it has begun for another reason (rule 2).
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
        """Drop all queued runs."""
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
