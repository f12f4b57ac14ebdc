"""Assigns seqs to messages, detects retries and produces acks, for all sessions of one partition.

Pure. It tracks each session's last seq and each sender's last number, `last_n`; ``session_cache`` decides which of these stay
in memory. Rules, in the order in which they are applied:

0. If a session or sender is neither in memory nor known to be new, its state is requested from a store (`LookupEffect`). The
   submission and all later ones for that session wait for the result. If no store responds, they are refused temporarily and
   get no seqs.
1. A run that starts at or below `last_n` is a retry; this check precedes all refusals. The retry waits until all earlier
   records are committed, and is then compared with the stored messages. A message with the same body gets the original's seq. A
   message with a different body is refused with `CONFLICTING_RETRY`. The part of the run above `last_n` is new. If a source
   resubmits its own uncommitted run, one ack covers both submissions and no store is queried.
2. If a sender is new to the session, the sender and session names are validated first, and the session must belong to this
   partition. A run that starts above `last_n + 1` is refused with the expected number, and nothing of it is stored.
   So is a run whose *predecessor*, an earlier message of the same client under another sender, has no number yet.
3. A run that starts at `last_n + 1` is checked against the limits *before* it gets the session's next seqs.
4. An abandoned number becomes a *skip*, which consumes its n but no seq. A message that repeats an idempotency key becomes an
   *alias* of the original's seq, or is refused permanently and becomes a skip (``idempotency_keys``). Either way, its run
   continues. If the key's state is not in memory, it is looked up first.
5. An ack is sent when the frame that contains the run is committed, never earlier (G1).
6. Readers see a session up to its last committed seq (G7).
7. Trims, low watermarks and clock jumps are records without a sender number. `RecordCommittedEffect` reports their commit.
8. A closed session accepts no new runs. Mutations, imports and moves also wait for lookups, and are then decided by
   ``mutations``, ``placements`` and ``copies``.
9. Mixed runs have a short path (``mixed_runs``).
10. A commit updates the cache of recent messages (``message_cache``) before any of its effects is returned.

`submit` and `committed` run for every frame, so they take plain arguments. Going through the events of `handle` would cost 4.4
µs for a single message instead of 2.7.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby
from operator import add
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.headers import drops_headers
from trilogue.actors.protocol.format.idempotency_keys import (
    NO_MESSAGE,
    UNREAD_HEADERS,
    KnownKey,
    digest_of,
    is_honoured,
    new_upto,
)
from trilogue.actors.protocol.format.records import (
    ALIAS,
    BODIES,
    CLEARED,
    EXPIRY,
    FIRST_N,
    FIRST_SEQ,
    FLOOR,
    FOLD,
    GONE,
    JUMPS,
    KEYED,
    KEYS,
    KIND,
    REVISED,
    RUN,
    RUN_FIELDS,
    SENDER_ID,
    SESSION,
    SKIP,
    TRIM,
    Alias,
    ClockJumps,
    Fold,
    Revised,
    Run,
    Skip,
    TrimmedRun,
    Unnumbered,
)
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_session, has_epochs, partition_of
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.copies import Copy, decide_copy
from trilogue.actors.protocol.sequencing.duplicates import resolve_retry
from trilogue.actors.protocol.sequencing.message_cache import Tails
from trilogue.actors.protocol.sequencing.mixed_runs import MIXED_FIELDS, MIXED_RECORD_BYTES, MixedAck, records_of, unmixed
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationOutcome, MutationResult, decide
from trilogue.actors.protocol.sequencing.placements import Placement, decide_placement
from trilogue.actors.protocol.sequencing.refusals import (
    checked_sender_id,
    gap_or_closed_refusal,
    invalid_names_refusal,
    overtaking,
    too_large,
    unavailable,
)
from trilogue.actors.protocol.sequencing.restricted_calls import has_call, is_call, keys_to_use, own_keys, with_key_use
from trilogue.actors.protocol.sequencing.sequencer_events import (
    SUBMITTED_AFTER,
    SUBMITTED_BODIES,
    SUBMITTED_FIELDS,
    SUBMITTED_HEADERS,
    AckedEffect,
    Effect,
    Event,
    FrameCommittedEvent,
    HeadsLoadedEffect,
    HeadsRequestedEvent,
    LogRecordEvent,
    LookupResultEvent,
    MutationDecidedEffect,
    NumbersAbandonedEvent,
    ReadableEffect,
    RecalledEvent,
    RecallEffect,
    RecordCommittedEffect,
    RefusedEffect,
    Retry,
    RevisionChangedEffect,
    RunRefusal,
    Source,
    SubmittedEvent,
    optional_items,
)
from trilogue.actors.protocol.sequencing.session_cache import (
    InMemory,
    ParkedSubmission,
    SessionState,
    SessionStates,
    with_expired_keys_unused,
)
from trilogue.actors.protocol.timing.log_clock import Times, ago
from trilogue.wire import REPEATED_KEY

RECORD_OVERHEAD_BYTES = 640
MESSAGE_OVERHEAD_BYTES = 16
KEY_OVERHEAD_BYTES = 3
"""Upper bounds on the bytes that names, numbers and timestamps take in a frame: per record, per message, and per key."""

BULK_KEYS_SHARE = 16
"""Keys arrive in bulk if a submission has `session_keys_hot_max` / BULK_KEYS_SHARE runs, or their run as many messages."""

_MUTATION = object()  # the placeholder `Source` for the records of a mutation; these records get no acks
_MIXED = object()  # the same for the records of a mixed run, except its last
_FRAME_INDEX: Final = 0  # in an item of `Sequencer._in_frames`, which is a plain tuple because every frame has one
_new = tuple.__new__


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
        self._states = SessionStates(limits, committed)
        # The names of sessions that may exist but are not cached. The shell adds the names from the inherited log.
        self.uncached_names = self._states.uncached
        self._partition = partition
        self._partitions = partitions
        self._limits = limits
        self._key_honoured_us = limits.key_honoured_ms * 1000
        self._run_bytes_max = limits.submit_bytes_max + limits.body_bytes_max + 64 * KIB
        self._bulk_min = max(2, limits.session_keys_hot_max // BULK_KEYS_SHARE)
        self._waiting: list[tuple[Any, ...]] = []
        self._waiting_from: list[Source] = []
        self._waiting_sizes: list[int] = []  # an upper bound on each record's size in a frame, in bytes
        self.waiting_bytes = 0
        self.readable_messages = 0  # how many messages the commits so far have made readable
        self.cold_runs = 0  # how many runs have needed a lookup, or have added a session to the cache
        self._in_frames: deque[tuple[int, list[tuple[Any, ...]], list[Source]]] = deque()
        self._last_cut = self._committed = committed
        self._cut_records = self._committed_records = 0  # how many records were put into frames, and how many are committed
        self._last_stored_at_us = last_stored_at_us  # never decreases within a log
        self.is_clock_held = False  # If so, only copies advance that time (``move_states``).
        self._jumps = jumps
        self._retries: dict[tuple[Source, str, str, int], tuple[int, Retry]] = {}
        self._decided: list[tuple[int, Effect]] = []  # (records that must commit first, response to send then)

    @property
    def waiting(self) -> int:
        """The number of records waiting for a frame."""
        return len(self._waiting)

    @property
    def last_cut(self) -> int:
        """The index of the last frame that may contain records."""
        return self._last_cut

    @property
    def parked_bytes(self) -> int:
        """The total size of the submissions that are waiting for session lookups."""
        return self._states.parked_bytes

    @property
    def hot_sessions(self) -> int:
        """The number of cached sessions."""
        return len(self._states.hot)

    @property
    def eviction_passes(self) -> int:
        """How often the cache of sessions has overflowed."""
        return self._states.eviction_passes

    def count(self) -> InMemory:
        """Recount the cached sessions, senders and keys, for tests. Raises `InvariantBroken` if the running counts differ."""
        return self._states.count()

    def handle(self, event: Event) -> list[Effect]:
        """Process one event and return the resulting effects."""
        match event:
            case SubmittedEvent(source, runs, now_us):
                return self.submit(source, runs, now_us)
            case FrameCommittedEvent(upto):
                return self.committed(upto)
            case RecalledEvent(retry, records):
                return resolve_retry(retry, records)
            case NumbersAbandonedEvent(source, numbers, now_us):
                return self._give_up(source, numbers, now_us)
            case HeadsRequestedEvent(waiter, sessions):
                return [*self._states.want(waiter, sessions), *self._states.ask()]
            case LookupResultEvent():
                return self._on_looked_up(event)
            case LogRecordEvent(waiter, record):
                self._note(waiter, record)
                return []

    def is_in_use(self, session: str) -> bool:
        """Return whether the session is cached, or is being looked up."""
        return session in self._states.hot or session in self._states.awaited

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
        """Return whether the session belongs to this partition."""
        states = self._states
        return session in states.hot or session in states.awaited or partition_of(session, self._partitions) == self._partition

    # ------------------------------------------------------------------ numbering

    def store_after(self, time_us: int) -> None:
        """Give all further records a later time than this, even if the clock is behind."""
        self._stored_at(time_us + 1)

    def _stored_at(self, now_us: int) -> int:
        """Return the time for the next records."""
        if now_us > self._last_stored_at_us and not self.is_clock_held:
            self._last_stored_at_us = now_us
        return self._last_stored_at_us

    def submit(self, source: Source, runs: list[list[Any]], now_us: int) -> list[Effect]:
        """Assign seqs to the new messages of runs that `check_runs` has validated."""
        effects: list[Effect] = []
        refusals: list[RunRefusal] = []
        if now_us > self._last_stored_at_us and not self.is_clock_held:
            self._last_stored_at_us = now_us
        self._number_runs(source, runs, effects, refusals, False)
        if self._states.to_ask:
            effects += self._states.ask()
        if refusals:
            effects.append(RefusedEffect(source, refusals))
        return effects

    def _number_runs(
        self, source: Source, runs: list[list[Any]], effects: list[Effect], refusals: list[RunRefusal], are_decided: bool
    ) -> None:
        """Queue each run that is plainly new, next and within the limits as a record, and pass any other to `_decide`.

        This is the hot path. It makes no call for a run of a cached sender, unless the run has keys.
        """
        states = self._states
        hot, awaited = states.hot, states.awaited
        waiting = self._waiting
        waiting_from = self._waiting_from
        sizes = self._waiting_sizes
        cut_records = self._cut_records
        body_bytes_max, run_bytes_max = self._limits.body_bytes_max, self._run_bytes_max
        now_us = self._last_stored_at_us
        total = 0
        bulk_messages_min = 1 if len(runs) >= self._bulk_min else self._bulk_min
        for run in runs:
            if (fields := len(run)) == SUBMITTED_FIELDS:
                session, sender_id, first_n, sent_at_us, bodies = run
                keys = headers = after = None
            elif fields == SUBMITTED_AFTER:
                session, sender_id, first_n, sent_at_us, bodies, keys, headers = run
                after = None
            elif fields == SUBMITTED_HEADERS:
                session, sender_id, first_n, sent_at_us, bodies, keys = run
                headers = after = None
            elif fields == MIXED_FIELDS:
                if not self._number_mixed(source, run, bulk_messages_min):
                    self._number_runs(source, [*unmixed([run])], effects, refusals, False)
                continue
            else:
                session, sender_id, first_n, sent_at_us, bodies, keys, headers, after = run
            state = hot.get(session)
            if state is None or sender_id not in state.last_n or (awaited and session in awaited):
                state = self._admit(session, sender_id)
                if state is None:
                    self._decide(source, run, effects, refusals)
                    continue
            last_n = state.last_n
            count = len(bodies)
            content_bytes = len(bodies[0]) if count == 1 else sum(map(len, bodies))
            if headers:
                if headers_bytes := len(headers[0]) if count == 1 else sum(map(len, headers)):
                    content_bytes += headers_bytes
                else:
                    headers = None
            size = content_bytes + MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES
            used = keys and (keys if all(keys) else [*filter(None, keys)])
            bypasses = False
            if not are_decided and (
                first_n != last_n[sender_id] + 1
                or (after and last_n.get(after[0], 0) < after[1])
                or content_bytes > body_bytes_max
                or size > run_bytes_max
                or state.properties.closed
                or (used and has_call(session, bodies))
                or (
                    used
                    and not (bypasses := count >= bulk_messages_min and states.may_bypass(session, state, used))
                    and not states.are_unused(session, state, used)
                )
            ):
                self._decide(source, run, effects, refusals)
                continue
            seq = state.last_seq + 1
            state.last_seq += count
            state.last_record = cut_records + len(waiting) + 1
            last_n[sender_id] = first_n + count - 1
            hot.move_to_end(session)
            if used:
                size += len("".join(used).encode()) + KEY_OVERHEAD_BYTES * count
                record: tuple[Any, ...] = (KEYED, session, sender_id, first_n, seq, now_us, sent_at_us, bodies, keys)
                waiting.append(record := (*record, headers) if headers else record)
                if bypasses:
                    states.bypassed.append((state.last_record, (record,)))
                else:
                    states.note_new_keys(state, record, state.last_record)
            elif headers:
                waiting.append((RUN, session, sender_id, first_n, seq, now_us, sent_at_us, bodies, headers))
            else:
                waiting.append((RUN, session, sender_id, first_n, seq, now_us, sent_at_us, bodies))
            waiting_from.append(source)
            sizes.append(size)
            total += size
        self.waiting_bytes += total

    def _number_mixed(self, source: Source, run: list[Any], bulk_messages_min: int) -> bool:
        """Queue the records of a mixed run if all its messages are plainly new and next. Otherwise return False."""
        session, (sender_ids, ns, _, bodies, *keyed), headers, after = run
        keys = keyed[0] if keyed else None
        if keys and (len(keys) < bulk_messages_min or has_call(session, bodies)):
            return False
        state = self._admit(session, sender_ids[0])
        if state is None or state.properties.closed or (after and state.last_n.get(after[0], 0) < after[1]):
            return False
        content_bytes = sum(map(len, bodies)) + sum(map(len, headers or ()))
        size = content_bytes + len("".join(sender_ids).encode()) + (len(session.encode()) + MIXED_RECORD_BYTES) * len(ns)
        if keys:
            size += len("".join(keys).encode()) + KEY_OVERHEAD_BYTES * len(keys)
        if content_bytes > self._limits.body_bytes_max or size > self._run_bytes_max:
            return False
        last_ns = dict.fromkeys(sender_ids, 0)
        for sender_id in last_ns:
            if sender_id not in state.last_n and self._admit(session, sender_id) is None:
                return False
            last_ns[sender_id] = state.last_n[sender_id]
        for sender_id, n in zip(sender_ids, ns, strict=True):
            if last_ns[sender_id] != n - 1:
                return False
            last_ns[sender_id] = n
        if keys and not self._states.may_bypass(session, state, keys):
            return False
        state.last_n |= last_ns
        first_seq = state.last_seq + 1
        state.last_seq += len(ns)
        self._queue(session, state, records := records_of(run, first_seq, self._last_stored_at_us), size, _MIXED)
        if keys:
            self._states.bypassed.append((state.last_record, records))
        ack = session, (sender_ids[0], sender_ids[-1]), (ns[0], ns[-1]), len(ns), first_seq, False
        self._waiting_from[-1] = MixedAck(source, ack)
        return True

    def _decide(self, source: Source, run: list[Any], effects: list[Effect], refusals: list[RunRefusal]) -> None:
        """Apply all rules to one run. Its new parts go back to `_number_runs`."""
        session, sender_id, first_n, _, bodies, *_ = run
        keys, _, after = optional_items(run)
        keys = keys if keys and any(keys) else []
        write_id = keys[0] if keys and type(source) is PendingWrite else None
        owned = own_keys(run) if keys and not write_id else []
        over_us = ago(self._jumps, self._last_stored_at_us, self._key_honoured_us) if keys else 0
        if (state := self._state_for_run(source, run, [*keys, *owned], write_id, over_us, refusals)) is None:
            return
        freed_upto = state.properties.after
        if owned:  # A call's key outlasts the deletion of its message.
            keys, freed_upto = keys_to_use(run, owned, state.keys or {}, over_us), 0
        count = len(bodies)
        at = max(0, min(count, state.last_n[sender_id] - first_n + 1))
        if at:
            known = state.keys or {}
            is_foreign = write_id is not None and not known.get(write_id, NO_MESSAGE).seq
            used = [k for k, key in enumerate(keys[:at]) if key and is_honoured(known.get(key), over_us, freed_upto)]
            conflicts = () if write_id else (*filter(None, [_conflict(run, k, known[keys[k]]) for k in used]),)
            effects += self._retry(Retry(source, session, sender_id, first_n, bodies[:at], is_foreign, conflicts))
        if at < count and after and state.last_n.get(after[0], 0) < after[1]:
            refusals.append(overtaking(session, sender_id, first_n + at, count - at, state.last_n[sender_id] + 1))
            return
        while at < count and (n := first_n + at) == state.last_n[sender_id] + 1:
            end = new_upto(keys, at, state.keys or {}, over_us, freed_upto) if keys else count
            if end > at:
                refusals += self._number_new(source, state, run, keys, slice(at, end), has_calls=bool(owned))
                at = end
                continue
            original = (state.keys or {})[keys[at]]
            if (conflict := _conflict(run, at, original)) is None:
                alias = (ALIAS, session, sender_id, n, original.seq, self._last_stored_at_us, original.digest)
                self._number(source, state, alias)
            else:
                refusals.append(conflict)
                if not write_id:  # The number of a refused write stays free.
                    self._number(source, state, (SKIP, session, sender_id, n, self._last_stored_at_us))
            at += 1
        if at < count:
            refusals.append(gap_or_closed_refusal(session, sender_id, first_n + at, count - at, state.last_n[sender_id] + 1))

    def _state_for_run(
        self, source: Source, run: list[Any], keys: list[Any], write_id: str | None, over_us: int, refusals: list[RunRefusal]
    ) -> SessionState | None:
        """Like `_state_for`. `keys` are the run's keys, followed by their own forms if it has calls."""
        session, sender_id, first_n, _, bodies, *_ = run
        states = self._states
        if keys and (state := states.hot.get(session)) is not None:
            last_n = state.last_n.get(sender_id, first_n)
            if write_id and first_n > last_n:
                keys = []  # The number is free, so the id is unused.
            elif session not in states.awaited:
                if first_n > last_n + 1:
                    keys = []  # The run is out of order, whatever its keys are.
                elif len(keys) > len(bodies) and state.keys:
                    states.doubt_keys(state, keys, self._committed_records, self._committed, over_us)
        return self._state_for(source, run, len(bodies), refusals, keys)

    def _number_new(
        self, source: Source, state: SessionState, run: list[Any], keys: list[Any], part: slice, *, has_calls: bool
    ) -> list[RunRefusal]:
        """Number a part of a run whose messages are new and next, as far as the limits allow. Return the refusals."""
        session, sender_id, first_n, sent_at_us, bodies, *_ = run
        _, headers, _ = optional_items(run)
        first_n += part.start
        sizes = [*map(len, bodies[part])]
        if state.properties.closed:
            return [gap_or_closed_refusal(session, sender_id, first_n, len(sizes), first_n)]
        if headers:
            sizes = [*map(add, sizes, map(len, headers[part]))]
        refusals = too_large(session, sender_id, first_n, sizes, self._limits.body_bytes_max)
        count = refusals[0].first_n - first_n if refusals else len(sizes)
        size = sum(sizes[:count]) + MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES
        if size > self._run_bytes_max:
            text = f"a run of {size} bytes: {self._run_bytes_max} at most; submit it in parts"
            refusals.append(RunRefusal(session, sender_id, first_n, count, Code.MALFORMED, text, first_n))
        elif count:
            part = slice(part.start, part.start + count)
            headers = headers and headers[part]
            if has_calls:
                calls = zip(bodies[part], headers or [b""] * count, keys[part], strict=True)
                headers = [with_key_use(*one, state.keys or {}, self._limits.body_bytes_max) for one in calls]
            new = [session, sender_id, first_n, sent_at_us[part], bodies[part], keys[part], headers]
            self._number_runs(source, [new], [], [], True)
        return refusals

    def mutate(self, source: Source, mutation: Mutation, now_us: int) -> list[Effect]:
        """Apply or refuse a mutation whose names have already been validated."""
        states = self._states
        session = mutation.session
        sender_id = mutation.sender_id
        state = states.find(session)
        size = mutation.size_bytes + (4 if mutation.form else 3) * RECORD_OVERHEAD_BYTES
        if state is None or session in states.awaited or (sender_id and not state.whole and sender_id not in state.last_n):
            states.park(session, ParkedSubmission(source, mutation, size, [sender_id] if sender_id else []))
            return [*states.ask()]
        now_us = self._stored_at(now_us)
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
            states.park(session, ParkedSubmission(source, placement, size, sender_ids))
            return [*states.ask()]
        now_us = self._stored_at(now_us)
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
        for done, copy in enumerate(copies):
            session, state = copy.session, states.find(copy.session)
            if state is None or session in states.awaited or not (state.whole or copy.sender_ids <= state.last_n.keys()):
                return done
            if copy.last_seq <= state.last_seq:
                continue
            now_us = self._last_stored_at_us = max(copy.stored_at_us, self._last_stored_at_us, 1)  # 0 stands for no time.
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
        self._states.want_senders(waiter, senders)
        return [*self._states.ask()]

    def when_committed(self, waiter: Any) -> list[Effect]:
        """Report with a `HeadsLoadedEffect` when all records so far are committed."""
        due, effect = self._cut_records + len(self._waiting), HeadsLoadedEffect(waiter, [])
        if due <= self._committed_records:
            return [effect]
        self._decided.append((due, effect))
        return []

    def _set_numbers(self, session: str, state: SessionState, numbers: dict[str, int]) -> None:
        for sender_id, n in numbers.items():
            if sender_id not in state.last_n:
                self._states.add_sender(session, sender_id)
            state.last_n[sender_id] = n

    def _queue(
        self, session: str, state: SessionState, records: list[tuple[Any, ...]], size_bytes: int, source: Source = _MUTATION
    ) -> None:
        """Queue records that get no acks, for one frame."""
        if records:
            self._waiting += records
            self._waiting_from += [source] * len(records)
            # The last record carries the whole size, so that a frame cannot fill up between these records.
            self._waiting_sizes += [0] * (len(records) - 1) + [size_bytes]
            self.waiting_bytes += size_bytes
            state.last_record = self._cut_records + len(self._waiting)
        self._states.hot.move_to_end(session)

    def _log_decision(
        self, state: SessionState, records: list[tuple[Any, ...]], size_bytes: int, response: MutationDecidedEffect
    ) -> list[Effect]:
        """Queue the records for one frame. Return the response, or defer it until the session's records are committed."""
        self._queue(response.mutation.session, state, records, size_bytes)
        if state.last_record <= self._committed_records:
            return [response]
        self._decided.append((state.last_record, response))
        return []

    def _number(self, source: Source, state: SessionState, record: tuple[Any, ...]) -> None:
        """Queue a record that consumes one sender number but no seq."""
        _, session, sender_id, n, *_ = record
        state.last_n[sender_id] = n
        self._waiting.append(record)
        state.last_record = self._cut_records + len(self._waiting)
        self._states.hot.move_to_end(session)
        self._waiting_from.append(source)
        self._waiting_sizes.append(RECORD_OVERHEAD_BYTES)
        self.waiting_bytes += RECORD_OVERHEAD_BYTES

    def _note(self, waiter: Any, record: Unnumbered) -> None:
        self._stored_at(record.stored_at_us)
        if isinstance(record, ClockJumps):
            self._jumps = record.jumps
        self._waiting.append(record._replace(stored_at_us=self._last_stored_at_us))
        self._waiting_from.append(waiter)
        size = RECORD_OVERHEAD_BYTES + (len(record.packed) + 4 * len(record.session) if isinstance(record, Fold) else 0)
        self._waiting_sizes.append(size)
        self.waiting_bytes += size

    def _admit(self, session: str, sender_id: str) -> SessionState | None:
        """Return the session's state with this sender in it, or None if a name is invalid or must be looked up."""
        states = self._states
        try:
            sender_id = checked_sender_id(sender_id)
            if session not in states.hot:
                if partition_of(check_session(session), self._partitions) != self._partition:
                    return None
                self.cold_runs += 1
        except UsageError:
            return None
        return states.admit(session, sender_id)

    def _state_for(
        self, source: Source, item: list[Any], count: int, refusals: list[RunRefusal], keys: Sequence[str | None] = ()
    ) -> SessionState | None:
        """Return the state in which a run or an abandoned number can be decided, which has its sender and these keys.

        Otherwise refuse the item if its names are invalid, or queue it for a lookup.
        """
        session, sender_id, n, *_ = item
        states = self._states
        state = states.hot.get(session)
        if state is None or sender_id not in state.last_n or session in states.awaited:
            if (refusal := invalid_names_refusal(session, sender_id, n, count, self.owns, self._partitions)) is not None:
                refusals.append(refusal)
                return None
            state = states.admit(session, sender_id)
        if state is not None and not (keys and any(states.lacking_keys(session, state, keys))):
            return state
        self.cold_runs += 1
        size = MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES
        for column in item[SUBMITTED_BODIES:SUBMITTED_AFTER]:
            size += sum(map(len, filter(None, column or ())))
        states.park(session, ParkedSubmission(source, item, size, (sender_id,), keys))
        return None

    def _give_up(self, source: Source, numbers: list[list[Any]], now_us: int) -> list[Effect]:
        effects: list[Effect] = []
        refusals: list[RunRefusal] = []
        self._stored_at(now_us)
        states = self._states
        for session, sender_id, n in numbers:
            if (state := self._state_for(source, [session, sender_id, n], 1, refusals)) is None:
                continue
            last_n = state.last_n[sender_id]
            if n <= last_n:
                effects += self._retry(Retry(source, session, sender_id, n, [None]))
                continue
            if n > last_n + 1:
                refusals.append(gap_or_closed_refusal(session, sender_id, n, 1, last_n + 1))
                continue
            self._number(source, state, (SKIP, session, sender_id, n, self._last_stored_at_us))
        if refusals:
            effects.append(RefusedEffect(source, refusals))
        return [*effects, *states.ask()]

    # ------------------------------------------------------------------ uncached sessions

    def _on_looked_up(self, event: LookupResultEvent) -> list[Effect]:
        """Process the submissions that waited for these sessions, in their original order."""
        states = self._states
        effects: list[Effect] = []
        if event.told is None:
            parked, failed = states.lookup_failed(event.asked)
            effects += failed
            for source, kind, items in _group_parked(parked):
                if kind in (Mutation, Placement):
                    mutations = items if kind is Mutation else [Mutation(placement.session) for placement in items]
                    effects += [
                        MutationDecidedEffect(source, mutation, MutationResult(MutationOutcome.UNAVAILABLE))
                        for mutation in mutations
                    ]
                    continue
                effects.append(RefusedEffect(source, [*map(_unavailable, items)]))
            return [*effects, *states.ask()]
        over_us = ago(self._jumps, max(event.now_us, self._last_stored_at_us), self._key_honoured_us)
        answers = zip(event.asked, event.told, strict=True)
        told = [with_expired_keys_unused(asked, one, over_us) if one.keys else one for asked, one in answers]
        parked, ready = states.told(event.asked, told)
        for source, kind, items in _group_parked(parked):
            if kind is Mutation:
                effects += [effect for mutation in items for effect in self.mutate(source, mutation, event.now_us)]
            elif kind is Placement:
                effects += [effect for placement in items for effect in self.place(source, placement, event.now_us)]
            elif kind is SubmittedEvent:
                effects += self.submit(source, items, event.now_us)
            else:
                effects += self._give_up(source, items, event.now_us)
        states.ask_again()
        effects += states.loaded(ready)
        if states.is_overfull:
            self._evict()
        return [*effects, *states.ask()]

    def _evict(self) -> None:
        """Evict senders, keys and sessions that exceed the cache limits."""
        states = self._states
        if crowded := states.crowded:
            uncommitted = [self._waiting, *(records for _, records, _ in self._in_frames)]
            busy = {(one[SESSION], one[SENDER_ID]) for records in uncommitted for one in records if one[SESSION] in crowded}
            # Loading the senders of the next submission may take several lookups.
            for session in crowded & states.awaited.keys():
                busy.update((session, sender_id) for one in states.awaited[session].parked[:1] for sender_id in one.senders)
            states.drop_senders(busy, self._committed)
        over_us = ago(self._jumps, self._last_stored_at_us, self._key_honoured_us)
        states.drop_keys(self._committed_records, self._committed, over_us)
        if states.too_many:
            states.evict(self._committed_records, self._committed)

    # ------------------------------------------------------------------ frames

    def is_frame_due(self, frames_in_flight: int) -> bool:
        """Return whether to build a frame now. Frames are costly, so while one is in flight, only full frames are built."""
        return self.waiting_bytes >= self._limits.frame_bytes_target if frames_in_flight else self.waiting_bytes > 0

    def cut_frame(self, index: int) -> list[tuple[Any, ...]]:
        """Dequeue the records for the frame `index`, in order, up to about `frame_bytes_target`."""
        records, sources = self._waiting, self._waiting_from
        if not records or index <= self._last_cut:
            violated("a frame is cut out of order, or from nothing")
        target = self._limits.frame_bytes_target
        if self.waiting_bytes <= target:
            self._waiting = []
            self._waiting_from = []
            self._waiting_sizes = []
            self.waiting_bytes = 0
        else:
            at = 0
            size = 0
            for size in accumulate(self._waiting_sizes):
                at += 1
                if size >= target:
                    break
            self.waiting_bytes -= size
            records, sources = records[:at], sources[:at]
            del self._waiting[:at], self._waiting_from[:at], self._waiting_sizes[:at]
        self._last_cut = index
        self._cut_records += len(records)
        self._in_frames.append((index, records, sources))
        return records

    def committed(self, upto: int) -> list[Effect]:
        """Handle the commit of all frames up to `upto`: return their acks and make their runs readable."""
        effects: list[Effect] = []
        readable: list[Run] = []
        sessions = self._states.hot
        in_frames = self._in_frames
        messages = 0
        if upto > self._committed:
            self._committed = upto
        while in_frames and in_frames[0][_FRAME_INDEX] <= upto:
            _, records, sources = in_frames.popleft()
            self._committed_records += len(records)
            if self._retries:
                self._answer_retries(records, sources)
            acks: dict[Source, list[tuple[Any, ...]]] = {}
            ack: tuple[Any, ...]
            for record, source in zip(records, sources, strict=True):
                if source is _MIXED:
                    run: Any = record if record[KIND] == RUN else (RUN, *record[SESSION:RUN_FIELDS], *record[KEYS + 1 :])
                    readable.append(run)
                    messages += 1
                    continue
                kind = record[KIND]
                if kind == RUN or kind == KEYED:  # noqa: SIM109  # the hot path, which makes no call for a run
                    session = record[SESSION]
                    first_seq = record[FIRST_SEQ]
                    count = len(record[BODIES])
                    messages += count
                    sessions[session].committed_seq = first_seq + count - 1
                    ack = (session, record[SENDER_ID], record[FIRST_N], count, first_seq, False)
                    run = record if kind == RUN else (RUN, *record[SESSION:RUN_FIELDS], *record[KEYS + 1 :])
                    readable.append(run)  # A plain tuple in the shape of a `Run` saves 0.3 µs.
                    if source is _MUTATION:
                        continue
                    if type(source) is MixedAck:
                        source, ack = source
                elif source is _MUTATION:
                    if kind in (REVISED, CLEARED, GONE):
                        effects.append(self._revised(record))
                    continue
                elif kind == ALIAS:
                    alias = Alias._make(record)
                    ack = (alias.session, alias.sender_id, alias.n, 1, alias.seq, REPEATED_KEY)
                elif kind in (TRIM, FLOOR, EXPIRY, JUMPS, FOLD):
                    self._noted(record)
                    effects.append(RecordCommittedEffect(source, record))
                    continue
                else:
                    skip = Skip._make(record)
                    ack = (skip.session, skip.sender_id, skip.n, 1, 0, False)
                answers = acks.get(source)
                if answers is None:
                    answers = acks[source] = []
                    effects.append(_new(AckedEffect, (source, answers)))
                answers.append(ack)
        if self._states.bypassed:
            self._states.release_bypassed(self._committed_records, self._committed)
        if self._decided:
            effects += [one for due, one in self._decided if due <= self._committed_records]
            self._decided = [(due, one) for due, one in self._decided if due > self._committed_records]
        if readable:
            self.readable_messages += messages
            self._tails.extend(readable)
            effects.append(_new(ReadableEffect, (readable,)))
        if self._retries:
            effects += map(RecallEffect, self._take_due_retries())
        if self._states.is_overfull:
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
            gone = TrimmedRun._make(record)
            state.committed_seq = gone.first_seq + gone.messages - 1
        else:
            state.deleted_upto = Revised._make(record).properties.after
        return RevisionChangedEffect(session, is_gap=record[KIND] == GONE)

    def _noted(self, record: tuple[Any, ...]) -> None:
        """Drop the cached messages that a committed trim or low watermark removes."""
        if record[KIND] == TRIM:
            self._tails.drop(record[SESSION])
        elif record[KIND] in (FLOOR, EXPIRY):
            self._tails.clear()

    # ------------------------------------------------------------------ retries

    def _answer_retries(self, records: Sequence[tuple[Any, ...]], sources: Sequence[Source]) -> None:
        """Drop the pending retries of these records, because the records' own acks also answer those retries.

        This applies only to a retry that has the same bodies and came from the same connection as the original.
        """
        retries = self._retries
        for record, source in zip(records, sources, strict=True):
            if record[KIND] not in (RUN, KEYED):
                continue
            _, session, sender_id, first_n, _, _, _, bodies, *_ = record
            waiting = retries.get((source, session, sender_id, first_n))
            if waiting is None:
                continue
            due, retry = waiting
            count = min(len(bodies), len(retry.bodies))
            if retry.bodies[:count] != bodies[:count]:
                continue
            del retries[(source, session, sender_id, first_n)]
            if rest := retry.bodies[count:]:
                self._put_retry(retry._replace(first_n=first_n + count, bodies=rest), due)

    def _retry(self, retry: Retry) -> list[Effect]:
        """Resolve the retry once everything numbered so far is committed. Identical retries share one response."""
        # A sender of mutations can skip numbers, so the log may have no original to compare with.
        if has_epochs(retry.sender_id):
            text = "this outbox id is reserved for gateways: use a random one"
            refusal = RunRefusal(retry.session, retry.sender_id, retry.first_n, len(retry.bodies), Code.INVALID_SENDER, text, 0)
            return [RefusedEffect(retry.source, [refusal])]
        if not self._waiting and not self._in_frames:
            return [RecallEffect(retry)]
        self._put_retry(retry, self._cut_records + len(self._waiting))
        return []

    def _take_due_retries(self) -> list[Retry]:
        """Remove and return the retries whose earlier records are all committed."""
        due = {key: retry for key, (records, retry) in self._retries.items() if records <= self._committed_records}
        for key in due:
            del self._retries[key]
        return [*due.values()]

    def _put_retry(self, retry: Retry, due: int) -> None:
        """Schedule the retry to be resolved once `due` records are committed."""
        key = (retry.source, retry.session, retry.sender_id, retry.first_n)
        due_before, before = self._retries.get(key, (0, retry))
        self._retries[key] = max(due, due_before), max(before, retry, key=lambda one: len(one.bodies))


def _conflict(run: list[Any], at: int, original: KnownKey) -> RunRefusal | None:
    """Return the refusal of the run's message `at`, unless it is the same message as the original of its key."""
    session, sender_id, first_n, _, bodies, keys, *_ = run
    headers = run[SUBMITTED_HEADERS] if len(run) > SUBMITTED_HEADERS else None
    if digest_of(bodies[at]) != original.digest:
        other = "another message"
    elif headers and drops_headers(headers[at], original.headers) and not is_call(session, bodies[at]):
        other = "a message with other headers"
    else:
        return None
    text = f"key {keys[at]!r} was used in session {session!r} for {other}: use a new key"
    return RunRefusal(session, sender_id, first_n + at, 1, Code.CONFLICTING_KEY, text, original.seq)


def _unavailable(item: list[Any]) -> RunRefusal:
    """Return the temporary refusal of a submitted run or an abandoned number."""
    session, sender_id, n, *_ = item
    return unavailable(session, sender_id, n, len(item[SUBMITTED_BODIES]) if len(item) >= SUBMITTED_FIELDS else 1)


def _group_parked(parked: list[ParkedSubmission]) -> Iterator[tuple[Source, type, list[Any]]]:
    """Group consecutive waiting items by source and by kind (run, abandoned number or mutation), preserving their order."""

    def source_and_kind(waiting: ParkedSubmission) -> tuple[Source, type]:
        source, item = waiting.source, waiting.item
        if isinstance(item, Mutation | Placement):
            return source, type(item)
        return source, SubmittedEvent if len(item) >= SUBMITTED_FIELDS else NumbersAbandonedEvent

    for (source, kind), row in groupby(parked, key=source_and_kind):
        yield source, kind, [one.item for one in row]
