"""Assigns the seqs of one partition's sessions, and says what each commit makes known. Pure.

Messages arrive in four ways. ``streams`` decides the batches of clients. Mutations, imports and moves are decided by
``mutations``, ``placements`` and ``copies``. This module decides the runs of ``conditional_writes``, by each sender's last
number in the session, `last_n`:

- A run that starts at or below `last_n` is a retry, which precedes all refusals. Once all earlier records are committed, it is
  compared with the stored messages (``conditional_writes``). The part above `last_n` is new.
- A run that starts above `last_n + 1` is refused with the expected number, and nothing of it is stored.
- A run that starts at `last_n + 1` gets the session's next seqs, unless the session is closed or a limit is exceeded.

All of them wait for a lookup if a session's state is not in memory (``session_cache``). If no store responds, they are refused
temporarily. Nothing is acked or readable before its frame is committed. A commit updates the cache of recent messages
(``message_cache``) before any of its effects is returned.

`submit`, `write` and `committed` run for every frame, so they take plain arguments. An event for `handle` would cost 2 µs more.
"""

from collections import deque
from collections.abc import Sequence
from itertools import zip_longest
from operator import add
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.format import idempotency_keys
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.idempotency_keys import UNREAD_HEADERS
from trilogue.actors.protocol.format.records import BODIES, CLEARED, GONE, KEYED, KIND, REVISED, RUN, SENDER_ID, SESSION, Fold
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, STREAMS, has_epochs, partition_of
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.protocol.sequencing import conditional_writes, session_cache
from trilogue.actors.protocol.sequencing.conditional_writes import gap_or_closed_refusal, invalid_names_refusal, unavailable
from trilogue.actors.protocol.sequencing.copies import Copy, decide_copy
from trilogue.actors.protocol.sequencing.message_cache import Tails
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationOutcome, MutationResult, decide
from trilogue.actors.protocol.sequencing.placements import Placement, decide_placement
from trilogue.actors.protocol.sequencing.record_queue import MESSAGE_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RecordQueue
from trilogue.actors.protocol.sequencing.sequencer_events import (
    WRITTEN_BODIES,
    AckedEffect,
    Effect,
    Event,
    FrameCommittedEvent,
    HeadsLoadedEffect,
    HeadsRequestedEvent,
    LogRecordEvent,
    LookupResultEvent,
    MutationDecidedEffect,
    ReadableEffect,
    RecalledEvent,
    RecallEffect,
    RecordCommittedEffect,
    RefusedEffect,
    Retry,
    RevisionChangedEffect,
    RunRefusal,
    Source,
    StoredSessionState,
    SubmittedEvent,
    WrittenEvent,
    extras_of,
)
from trilogue.actors.protocol.sequencing.session_cache import SessionState, with_expired_keys_unused
from trilogue.actors.protocol.sequencing.streams import Streams, StreamState
from trilogue.actors.protocol.sequencing.submissions import Refusals, Submission
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.wire import Batch

_NO_REFUSALS: Final[Refusals] = {}
_new = tuple.__new__


class _Noted(NamedTuple):
    """The context of a record for whose commit somebody waits."""

    waiter: Any


class Sequencer:
    """Sequences all sessions of one partition. Numbered records are queued here until `cut_frame` takes them.

    `committed`, `last_stored_at_us` and `jumps` describe the inherited log: its last frame, the time of its last record, and
    its clock jumps. Every `now_us` is log time.
    """

    def __init__(
        self,
        partition: int,
        partitions: int,
        limits: Limits,
        committed: int = 0,
        last_stored_at_us: int = 0,
        jumps: Times = (),
        tails: Tails | None = None,
    ) -> None:
        self._tails = Tails() if tails is None else tails
        self._states = session_cache.SessionStates(limits, committed)
        # The names of sessions that may exist but are not cached. The shell adds the names from the inherited log.
        self.uncached_names = self._states.uncached
        self._partition = partition
        self._partitions = partitions
        self._limits = limits
        self._run_bytes_max = limits.submit_bytes_max + limits.body_bytes_max + 64 * KIB
        self.queue = RecordQueue(committed, last_stored_at_us, jumps)
        self.streams = Streams(partition, partitions, limits, self.queue, self._states)
        self.readable_messages = 0  # How many messages the commits so far have made readable.
        self._decided: list[tuple[int, Effect]] = []  # Each effect waits for the commit of a position.

    @property
    def parked_bytes(self) -> int:
        return self._states.parked_bytes + self.streams.parked_bytes

    @property
    def hot_sessions(self) -> int:
        return len(self._states.hot)

    @property
    def eviction_passes(self) -> int:
        """How often the cache of sessions has overflowed."""
        return self._states.eviction_passes

    def count(self) -> session_cache.InMemory:
        """Recount the cached sessions, senders and keys, for tests. Raises `InvariantBroken` if the running counts differ."""
        return self._states.count()

    def handle(self, event: Event) -> list[Effect]:
        match event:
            case SubmittedEvent(source, message, now_us):
                return self.submit(source, message, now_us)
            case WrittenEvent(source, runs, now_us):
                return self.write(source, runs, now_us)
            case FrameCommittedEvent(upto):
                return self.committed(upto)
            case RecalledEvent(retry, records) if type(retry.source) is Submission:
                return [*self.streams.recalled(retry, records), *self._states.ask()]
            case RecalledEvent(retry, records):
                return conditional_writes.resolve_write(retry, records)
            case HeadsRequestedEvent(waiter, sessions):
                return [*self._states.want(waiter, sessions), *self._states.ask()]
            case LookupResultEvent():
                return self._on_looked_up(event)
            case LogRecordEvent(waiter, record):
                self._note(waiter, record)
                return []

    def hot_heads(self, sessions: list[str]) -> list[int] | None:
        """Return each session's last committed seq, or None if any of the sessions is not cached."""
        hot = self._states.hot
        try:
            deque(map(hot.move_to_end, sessions), 0)
        except KeyError:
            return None
        return [hot[session].committed_seq for session in sessions]

    def head_of(self, session: str) -> int:
        """Return the last committed seq of a cached session, or 0 if the session is not cached."""
        state = self._states.hot.get(session)
        return state.committed_seq if state is not None else 0

    def deleted_upto(self, session: str) -> int:
        """Return the seq up to which committed deletions have removed a cached or recently evicted session, or else 0."""
        state = self._states.hot.get(session)
        return state.deleted_upto if state is not None else self._states.evicted_deletions.get(session, 0)

    def owns(self, session: str) -> bool:
        states = self._states
        return session in states.hot or session in states.awaited or partition_of(session, self._partitions) == self._partition

    # ------------------------------------------------------------------ numbering

    def store_after(self, time_us: int) -> None:
        """Give all further records a later time than this, even if the clock is behind."""
        self.queue.advance_clock(time_us + 1)

    def submit(self, source: Source, message: wire.Submit, now_us: int, refusals: Refusals = _NO_REFUSALS) -> list[Effect]:
        """Take a SUBMIT that `check_submit` has accepted. `refusals` are those by its sender's rights."""
        self.queue.advance_clock(now_us)
        effects = self.streams.submit(source, message, refusals)
        if self._states.to_ask:
            effects += self._states.ask()
        return effects

    def write(self, source: Source, runs: list[list[Any]], now_us: int) -> list[Effect]:
        """Take the runs of a conditional write, which `check_runs` has accepted."""
        self.queue.advance_clock(now_us)
        effects: list[Effect] = []
        refusals: list[RunRefusal] = []
        for run in runs:
            self._write_run(source, run, effects, refusals)
        if self._states.to_ask:
            effects += self._states.ask()
        if refusals:
            effects.append(RefusedEffect(source, refusals))
        return effects

    def _write_run(self, source: Source, run: list[Any], effects: list[Effect], refusals: list[RunRefusal]) -> None:
        session, sender_id, first_n, sent_at_us, bodies, *extras = run
        keys, headers = extras_of(run) if extras else (None, None)
        write_id = keys[0] if keys else None
        states = self._states
        state = states.hot.get(session)
        if state is None or first_n != state.last_n.get(sender_id, -1) + 1 or session in states.awaited:
            if (state := self._state_for(source, run, write_id, refusals)) is None:
                return
            if retried := max(0, min(len(bodies), state.last_n[sender_id] - first_n + 1)):
                is_foreign = write_id is not None and not (state.keys or {}).get(write_id, idempotency_keys.NO_MESSAGE).seq
                effects += self._retry(Retry(source, session, sender_id, first_n, bodies[:retried], is_foreign))
                first_n += retried
                sent_at_us, bodies, headers = sent_at_us[retried:], bodies[retried:], headers and headers[retried:]
                if not bodies:
                    return
        if first_n != state.last_n[sender_id] + 1 or state.properties.closed:
            refusals.append(gap_or_closed_refusal(session, sender_id, first_n, len(bodies), state.last_n[sender_id] + 1))
            return
        size = sum(map(len, bodies)) + sum(map(len, headers)) if headers else sum(map(len, bodies))
        if size > self._limits.body_bytes_max:
            count, size = self._fitting(session, sender_id, first_n, bodies, headers, refusals)
            sent_at_us, bodies, headers = sent_at_us[:count], bodies[:count], headers and headers[:count]
            if not count:
                return
        seq, now_us = state.last_seq + 1, self.queue.stored_at_us
        record: tuple[Any, ...] = (RUN, session, sender_id, first_n, seq, now_us, sent_at_us, bodies)
        size += MESSAGE_OVERHEAD_BYTES * len(bodies) + RECORD_OVERHEAD_BYTES
        if write_id:
            record, size = (KEYED, *record[SESSION:], keys), size + KEY_BYTES_MAX
        state.last_record = self.queue.add((*record, headers) if headers and any(headers) else record, size, source)
        state.last_seq += len(bodies)
        state.last_n[sender_id] += len(bodies)
        states.hot.move_to_end(session)
        if write_id:
            states.note_new_key(session, state, write_id, seq, now_us, bodies[0], b"", state.last_record)

    def _fitting(
        self, session: str, sender_id: str, first_n: int, bodies: list[bytes], headers: Any, refusals: list[RunRefusal]
    ) -> tuple[int, int]:
        """Return the count and the size of a run's first messages that are within the limits, and refuse the others."""
        sizes = [*map(add, map(len, bodies), map(len, headers))] if headers else [*map(len, bodies)]
        oversized = conditional_writes.too_large(session, sender_id, first_n, sizes, self._limits.body_bytes_max)
        refusals += oversized
        count = oversized[0].first_n - first_n if oversized else len(sizes)
        size = sum(sizes[:count]) + MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES
        if size <= self._run_bytes_max:
            return count, sum(sizes[:count])
        text = f"a run of {size} bytes: {self._run_bytes_max} at most; submit it in parts"
        refusals.append(RunRefusal(session, sender_id, first_n, count, Code.MALFORMED, text, first_n))
        return 0, 0

    def _state_for(
        self, source: Source, run: list[Any], write_id: str | None, refusals: list[RunRefusal]
    ) -> SessionState | None:
        """Return the state in which a run can be decided. Otherwise refuse it for its names, or park it for a lookup."""
        session, sender_id, first_n, _, bodies, *extras = run
        if (
            refusal := invalid_names_refusal(session, sender_id, first_n, len(bodies), self.owns, self._partitions)
        ) is not None:
            refusals.append(refusal)
            return None
        states = self._states
        state = states.admit(session, conditional_writes.checked_sender_id(sender_id))
        # The id of a write whose number is free is unused.
        keys = [write_id] if write_id and (state is None or first_n <= state.last_n[sender_id]) else []
        if state is not None and not any(states.lacking_keys(session, state, keys)):
            return state
        size = sum(len(item or b"") for column in (bodies, *extras) for item in column or ())
        size += MESSAGE_OVERHEAD_BYTES * len(bodies) + RECORD_OVERHEAD_BYTES
        states.park(session, session_cache.ParkedSubmission(source, run, size, (sender_id,), keys))
        return None

    def _retry(self, retry: Retry) -> list[Effect]:
        # A sender of mutations can skip numbers, so the log may have no original to compare with.
        if has_epochs(retry.sender_id):
            text = "this outbox id is reserved for gateways: use a random one"
            refusal = RunRefusal(retry.session, retry.sender_id, retry.first_n, len(retry.bodies), Code.INVALID_SENDER, text, 0)
            return [RefusedEffect(retry.source, [refusal])]
        return self._after_commit(self.queue.last_position, RecallEffect(retry))

    def _after_commit(self, position: int, effect: Effect) -> list[Effect]:
        """Return the effect now, or else with the commit of this position."""
        if position <= self.queue.committed_position:
            return [effect]
        self._decided.append((position, effect))
        return []

    def mutate(self, source: Source, mutation: Mutation, now_us: int) -> list[Effect]:
        """Apply or refuse a mutation whose names have already been validated."""
        states = self._states
        session = mutation.session
        sender_id = mutation.sender_id
        state = states.find(session)
        size = mutation.size_bytes + (4 if mutation.form else 3) * RECORD_OVERHEAD_BYTES
        if state is None or session in states.awaited or (sender_id and not state.whole and sender_id not in state.last_n):
            states.park(session, session_cache.ParkedSubmission(source, mutation, size, [sender_id] if sender_id else []))
            return [*states.ask()]
        now_us = self.queue.advance_clock(now_us)
        answer, records = decide(mutation, state.last_seq, state.last_n.get(sender_id, 0), state.properties, now_us)
        if records and mutation.size_bytes > self._limits.body_bytes_max:
            answer = MutationResult(MutationOutcome.TOO_LARGE, 0, state.last_seq, properties=state.properties)
            records = []
        if records:
            if sender_id not in state.last_n:
                states.add_sender(session, sender_id)
            state.last_seq = answer.head
            state.last_n[sender_id] = answer.last_n
            state.properties = answer.properties
        return self._log_decision(state, records, size, MutationDecidedEffect(source, mutation, answer))

    def place(self, source: Source, placement: Placement, now_us: int) -> list[Effect]:
        """Apply or refuse a validated placement. The response is a `MutationDecidedEffect` with a placeholder mutation."""
        states = self._states
        session = placement.session
        size = placement.size_bytes
        # An import probes all its sessions first. If that cached the new ones, each would need a lookup after its eviction.
        if placement.is_probe and states.is_new(session):
            return [MutationDecidedEffect(source, Mutation(session), MutationResult(MutationOutcome.MISSING))]
        state = states.find(session)
        sender_ids = [*placement.sender_ids]
        if state is None or session in states.awaited or not (state.whole or state.last_n.keys() >= {*sender_ids}):
            states.park(session, session_cache.ParkedSubmission(source, placement, size, sender_ids))
            return [*states.ask()]
        now_us = self.queue.advance_clock(now_us)
        decision = decide_placement(
            placement, state.last_seq, state.last_n, state.properties, self._limits.body_bytes_max, now_us
        )
        self._set_numbers(session, state, decision.last_n)
        state.last_seq = decision.answer.head
        state.properties = decision.answer.properties
        return self._log_decision(
            state, decision.records, size, MutationDecidedEffect(source, Mutation(session), decision.answer)
        )

    def copy(self, copies: Sequence[Copy]) -> int:
        """Apply validated copies in order, until one needs a lookup (`load_for`). Return how many were applied."""
        states = self._states
        self.streams.has_copies = True
        for done, copy in enumerate(copies):
            session, state = copy.session, states.find(copy.session)
            if state is None or session in states.awaited or not (state.whole or copy.sender_ids <= state.last_n.keys()):
                return done
            if copy.last_seq <= state.last_seq:
                continue
            now_us = self.queue.stored_at_us = max(copy.stored_at_us, self.queue.stored_at_us, 1)  # 0 stands for no time.
            decision = decide_copy(copy, state.last_seq, state.last_n, state.properties, now_us)
            self._set_numbers(session, state, decision.last_n)
            state.last_seq, state.properties = copy.last_seq, decision.properties
            self._queue(session, state, decision.records, copy.size_bytes)
            for key, known in decision.keys.items():
                states.note_key(session, state, key, known._replace(record=state.last_record, headers=UNREAD_HEADERS))
        return len(copies)

    def load_for(self, copies: Sequence[Copy], waiter: Any) -> list[Effect]:
        """Look up what the first of these copies need. A `HeadsLoadedEffect` reports the end."""
        senders: dict[str, set[str]] = {}
        for copy in copies[: max(1, self._limits.session_senders_hot_max // 8)]:  # More could evict what the first one needs.
            senders.setdefault(copy.session, set()).update(copy.sender_ids)
        self._states.want_names(waiter, senders, {})
        return [*self._states.ask()]

    def when_committed(self, waiter: Any) -> list[Effect]:
        """Report with a `HeadsLoadedEffect` when all records so far are committed."""
        return self._after_commit(self.queue.last_position, HeadsLoadedEffect(waiter, []))

    def _set_numbers(self, session: str, state: SessionState, numbers: dict[str, int]) -> None:
        for sender_id, n in numbers.items():
            if sender_id not in state.last_n:
                self._states.add_sender(session, sender_id)
            state.last_n[sender_id] = n

    def _queue(self, session: str, state: SessionState, records: list[tuple[Any, ...]], size_bytes: int) -> None:
        """Queue records that get no acks, for one frame."""
        if records:
            state.last_record = self.queue.add_together(records, size_bytes)
        self._states.hot.move_to_end(session)

    def _log_decision(
        self, state: SessionState, records: list[tuple[Any, ...]], size_bytes: int, response: MutationDecidedEffect
    ) -> list[Effect]:
        """Queue the records for one frame. Return the response, or defer it until the session's records are committed."""
        self._queue(response.mutation.session, state, records, size_bytes)
        return self._after_commit(state.last_record, response)

    def _note(self, waiter: Any, record: record_format.Unnumbered) -> None:
        if isinstance(record, record_format.ClockJumps):
            self.queue.jumps = record.jumps
        size = RECORD_OVERHEAD_BYTES + (len(record.packed) + 4 * len(record.session) if isinstance(record, Fold) else 0)
        self.queue.add(record._replace(stored_at_us=self.queue.advance_clock(record.stored_at_us)), size, _Noted(waiter))

    # ------------------------------------------------------------------ uncached sessions

    def _on_looked_up(self, event: LookupResultEvent) -> list[Effect]:
        """Continue with what has waited for these sessions and streams."""
        if self.streams.parked_bytes:  # A read must leave the clock alone, or a move could no longer keep stored times.
            self.queue.advance_clock(event.now_us)
        answers = [*zip_longest(event.asked, event.told or ())]
        asked = [query for query, _ in answers if query.session != STREAMS]
        if event.told is None:
            effects = self._lookup_failed(asked)
        else:
            effects = self._told(asked, [told for query, told in answers if told and query.session != STREAMS], event.now_us)
        for query, told in answers:
            if query.session == STREAMS:
                effects += self.streams.looked_up(query, told)
        if self._states.is_overfull:
            self._evict()
        return [*effects, *self._states.ask()]

    def _lookup_failed(self, asked: list[wire.SessionStateQuery]) -> list[Effect]:
        parked, failed = self._states.lookup_failed(asked)
        effects: list[Effect] = []
        for one in failed:
            effects += self.streams.postpone(one.waiter) if type(one.waiter) is StreamState else [one]
        for source, item, *_ in parked:
            if isinstance(item, Mutation | Placement):
                mutation = item if isinstance(item, Mutation) else Mutation(item.session)
                effects.append(MutationDecidedEffect(source, mutation, MutationResult(MutationOutcome.UNAVAILABLE)))
            else:
                effects.append(RefusedEffect(source, [unavailable(item[0], item[1], item[2], len(item[WRITTEN_BODIES]))]))
        return effects

    def _told(self, asked: list[wire.SessionStateQuery], told: list[StoredSessionState], now_us: int) -> list[Effect]:
        states, over_us = self._states, self._keys_over_us(now_us)
        told = [
            with_expired_keys_unused(query, one, over_us) if one.keys else one for query, one in zip(asked, told, strict=True)
        ]
        parked, ready = states.told(asked, told)
        effects: list[Effect] = []
        for source, item, *_ in parked:
            if isinstance(item, Mutation):
                effects += self.mutate(source, item, now_us)
            elif isinstance(item, Placement):
                effects += self.place(source, item, now_us)
            else:
                effects += self.write(source, [item], now_us)
        states.ask_again()
        for one in states.loaded(ready):
            effects += self.streams.advance(one.waiter) if type(one.waiter) is StreamState else [one]
        return effects

    def _keys_over_us(self, now_us: int = 0) -> int:
        return self.queue.time_before(self._limits.key_honoured_ms * 1000, now_us)

    def _evict(self) -> None:
        states, queue = self._states, self.queue
        if crowded := states.crowded:
            records = (one for one in queue.uncommitted() if type(one) is not Batch)
            busy = {(one[SESSION], one[SENDER_ID]) for one in records if one[SESSION] in crowded}
            # Loading the senders of the next write may take several lookups.
            for session in crowded & states.awaited.keys():
                busy.update((session, sender_id) for one in states.awaited[session].parked[:1] for sender_id in one.senders)
            states.drop_senders(busy, queue.committed)
        over_us = self._keys_over_us()
        states.drop_keys(queue.committed_position, queue.committed, over_us)
        if states.too_many:
            states.evict(queue.committed_position, queue.committed, over_us)

    # ------------------------------------------------------------------ frames

    def is_frame_due(self, frames_in_flight: int) -> bool:
        """Return whether to build a frame now. Frames are costly, so while one is in flight, only full frames are built."""
        return self.queue.waiting_bytes >= (self._limits.frame_bytes_target if frames_in_flight else 1)

    def cut_frame(self, index: int) -> list[Any]:
        """Dequeue the records for the frame `index`, in order, up to about `frame_bytes_target`."""
        return as_stored(self.queue.cut(index, self._limits.frame_bytes_target))

    def committed(self, upto: int) -> list[Effect]:
        """Handle the commit of all frames up to `upto`: return their responses, and make their messages readable."""
        effects: list[Effect] = []
        readable: list[Any] = []
        acks: dict[Source, list[tuple[Any, ...]]] = {}
        states = self._states
        for record, context in self.queue.commit(upto):
            if type(record) is Batch:
                for state, seq in zip(context, record.numbers(record.seqs), strict=True):
                    state.committed_seq = seq
                self.readable_messages += len(context)
                readable.append(record)
            elif (kind := record[KIND]) in (RUN, KEYED):
                _, session, sender_id, first_n, first_seq, *_ = record
                self.readable_messages += (count := len(record[BODIES]))
                states.hot[session].committed_seq = first_seq + count - 1
                readable.append(record)
                if context is not None:
                    if context not in acks:
                        effects.append(_new(AckedEffect, (context, acks.setdefault(context, []))))
                    acks[context].append((session, sender_id, first_n, count, first_seq, False))
            elif context is not None:
                self._noted(record)
                effects.append(RecordCommittedEffect(context.waiter, record))
            elif kind in (REVISED, CLEARED, GONE):
                effects.append(self._revised(record))
        position = self.queue.committed_position
        if states.bypassed:
            states.release_bypassed(position, self.queue.committed)
        effects += self.streams.committed()
        if self._decided:
            effects += [one for due, one in self._decided if due <= position]
            self._decided = [(due, one) for due, one in self._decided if due > position]
        if readable:
            self._tails.extend(readable)
            effects.append(_new(ReadableEffect, (readable,)))
        if states.is_overfull:
            self._evict()
        return effects

    def _revised(self, record: tuple[Any, ...]) -> RevisionChangedEffect:
        """Handle a committed record that makes its session's cached messages stale.

        New properties accompany every edit and deletion, and GONE means that an import has skipped seqs.
        """
        session = record[SESSION]
        self._tails.drop(session)
        state = self._states.hot[session]
        if record[KIND] == GONE:
            gone = record_format.TrimmedRun._make(record)
            state.committed_seq = gone.first_seq + gone.messages - 1
        else:
            state.deleted_upto = record_format.Revised._make(record).properties.after
        return RevisionChangedEffect(session, is_gap=record[KIND] == GONE)

    def _noted(self, record: tuple[Any, ...]) -> None:
        """Drop the cached messages that a committed trim or low watermark removes."""
        if record[KIND] == record_format.TRIM:
            self._tails.drop(record[SESSION])
        elif record[KIND] in (record_format.FLOOR, record_format.EXPIRY):
            self._tails.clear()
