"""Gives messages their seqs, finds retries, and makes the acks, for all sessions of one partition.

Pure. For each session it has the last seq, and each sender's last number, `last_n`; ``session_states`` decides which of them
are in memory. Rules, in the order in which they are applied:

0. If a session's or a sender's numbers are not in memory, a store is asked for them (`LookUp`). The submission waits for the
   answer, and so does all that comes later for this session. If no store answers, it is refused for now: nothing was numbered.
1. A run that starts at or below `last_n` is a retry. This is checked before all other reasons to refuse it. When everything
   numbered before it is committed, it is compared with the stored messages: the answer is the original's seq for the same body,
   `CONFLICTING_RETRY` for another one. The part of the run above `last_n` is new. If the same source submits a run again before
   it is committed, one ack answers both, and no store is asked.
2. For a sender that is new in the session, the names and the session's partition are checked first. A run that starts above
   `last_n + 1` is refused, with the number that is expected. Nothing of it is stored.
3. A run that starts at `last_n + 1` is checked against the limits *before* it gets seqs; these follow the session's last.
4. A number that was given up becomes a *skip*: it takes its n and no seq. If a message repeats an idempotency key, its number
   becomes an *alias* of the seq that has the key, or is refused for good, as ``keys`` says. If it is not known whether the key
   was used, rule 0 applies.
5. An ack leaves when the frame with the run is committed, never before (G1).
6. Readers see a session up to its last committed seq (G7).
7. Trims, floors and leaps are records without a number. `Done` says when one is committed.
8. A closed session takes no new run. ``relays`` decides on relays, after rule 0.
9. A commit updates the cache of recent messages (``tails``) before any of its effects is returned.

`submit` and `committed` are called for every frame, and have plain arguments: with the events of `handle`, a single message
would take 4.4 µs here instead of 2.7.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, groupby
from typing import Any

from trilogue.actors.protocol.ids import has_epochs, partition_of
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.keys import KnownKey, digest_of, new_upto
from trilogue.actors.protocol.limits import KIB, SMALL_BODY_BYTES_MAX, Limits
from trilogue.actors.protocol.log_clock import Times, ago
from trilogue.actors.protocol.messages import ALIAS, FLOOR, KEYED, LEAPS, REVISED, RUN, SKIP, TRIM, Leaps, Run, Unnumbered
from trilogue.actors.protocol.refusals import not_next, stranger, too_large, unavailable
from trilogue.actors.protocol.relays import Outcome, Relay, Relayed, decide
from trilogue.actors.protocol.retries import answers_of
from trilogue.actors.protocol.session_states import InMemory, SessionState, SessionStates
from trilogue.actors.protocol.submissions import (
    Acked,
    Changed,
    Decided,
    Done,
    Effect,
    Event,
    FrameCommitted,
    GivenUp,
    LookedUp,
    Noted,
    Readable,
    Recall,
    Recalled,
    Refusal,
    Refused,
    Retry,
    Source,
    Submitted,
    Wanted,
)
from trilogue.actors.protocol.tails import Tails
from trilogue.actors.protocol.vocabulary import REPEATED_KEY, Code

RECORD_OVERHEAD_BYTES = 640
MESSAGE_OVERHEAD_BYTES = 16
"""How many bytes a record and each of its messages take in a frame, at most, beside the bodies: names, numbers, times."""

RUN_ITEMS = 5
"""A submitted run without keys has so many items; one with keys has more, and a number that is given up has fewer."""

_RELAY = object()  # the source of a relay's records: they get no acks
_new = tuple.__new__


class Sequencer:
    """All sessions of one partition. Numbered records wait here until `cut_frame` takes them.

    Earlier writers have written the frames up to `committed`. Their last record was stored at `last_stored_at_us`, and they
    have these `leaps`. Each `now_us` is log time. While `has_old_stores()` is true, the small body limit applies.
    """

    def __init__(
        self,
        partition: int,
        partitions: int,
        limits: Limits,
        committed: int = 0,
        last_stored_at_us: int = 0,
        leaps: Times = (),
        has_old_stores: Callable[[], bool] = bool,
        tails: Tails | None = None,
    ) -> None:
        self._tails = Tails() if tails is None else tails
        self._states = SessionStates(limits, committed)
        self._partition, self._partitions, self._limits = partition, partitions, limits
        self._key_honoured_us = limits.key_honoured_ms * 1000
        self._run_bytes_max = limits.submit_bytes_max + limits.body_bytes_max + 64 * KIB
        self._small_body_bytes_max = min(limits.body_bytes_max, SMALL_BODY_BYTES_MAX)
        self._has_old_stores = has_old_stores
        self._waiting: list[tuple[Any, ...]] = []
        self._waiting_from: list[Source] = []
        self._waiting_sizes: list[int] = []  # how many bytes each takes in a frame, at most
        self.waiting_bytes = 0
        self._in_frames: deque[tuple[int, list[tuple[Any, ...]], list[Source]]] = deque()
        self._last_cut = self._committed = committed
        self._cut_records = self._committed_records = 0  # how many records are in frames, and how many are committed
        self._last_stored_at_us = last_stored_at_us  # never goes back within a log
        self._leaps = leaps
        self._retries: dict[tuple[Source, str, str, int], tuple[int, Retry]] = {}
        self._decided: list[tuple[int, Decided]] = []  # each leaves when so many records are committed

    @property
    def waiting(self) -> int:
        """How many records wait for a frame."""
        return len(self._waiting)

    @property
    def body_bytes_max(self) -> int:
        """The body limit that applies now."""
        return self._small_body_bytes_max if self._has_old_stores() else self._limits.body_bytes_max

    @property
    def last_cut(self) -> int:
        """The last frame that may have records."""
        return self._last_cut

    @property
    def parked_bytes(self) -> int:
        """The bytes that wait for sessions that are being looked up."""
        return self._states.parked_bytes

    @property
    def hot_sessions(self) -> int:
        """How many sessions are in memory."""
        return len(self._states.hot)

    def count(self) -> InMemory:
        """Count all that is in memory, one by one, for tests. Raises `InvariantBroken` if the running counts are wrong."""
        return self._states.count()

    def handle(self, event: Event) -> list[Effect]:
        """Decide on one event."""
        match event:
            case Submitted(source, runs, now_us):
                return self.submit_any(source, runs, now_us)
            case FrameCommitted(upto):
                return self.committed(upto)
            case Recalled(retry, records):
                return answers_of(retry, records)
            case GivenUp(source, numbers, now_us):
                return self._give_up(source, numbers, now_us)
            case Wanted(waiter, sessions):
                return [*self._states.want(waiter, sessions), *self._states.ask()]
            case LookedUp():
                return self._on_looked_up(event)
            case Noted(waiter, record):
                self._note(waiter, record)
                return []

    def hot_heads(self, sessions: list[str]) -> list[int] | None:
        """The last committed seq of each session; None unless all are in memory."""
        hot = self._states.hot
        try:
            deque(map(hot.move_to_end, sessions), 0)
        except KeyError:
            return None
        return [hot[session].committed_seq for session in sessions]

    def head_of(self, session: str) -> int:
        """The last committed seq of a session that is in memory; 0 for any other one."""
        state = self._states.hot.get(session)
        return state.committed_seq if state is not None else 0

    def owns(self, session: str) -> bool:
        """Whether the session belongs to this partition."""
        states = self._states
        return session in states.hot or session in states.awaited or partition_of(session, self._partitions) == self._partition

    # ------------------------------------------------------------------ numbering

    def submit(self, source: Source, runs: list[list[Any]], now_us: int) -> list[Effect]:
        """Number these runs. The hot path: a loop over runs, not over messages."""
        refusals: list[Refusal] = []
        effects: list[Effect] = []
        hot, awaited = self._states.hot, self._states.awaited
        waiting, waiting_from, sizes = self._waiting, self._waiting_from, self._waiting_sizes
        number = self._cut_records + len(waiting)
        small_bytes_max = self._small_body_bytes_max
        stored_at_us = self._last_stored_at_us
        if now_us > stored_at_us:
            stored_at_us = self._last_stored_at_us = now_us
        total = 0
        for session, sender_id, first_n, sent_at_us, bodies in runs:
            count = len(bodies)
            state = hot.get(session)
            last_n = state.last_n.get(sender_id) if state is not None else None
            if state is None or last_n is None or (awaited and session in awaited):
                item = [session, sender_id, first_n, sent_at_us, bodies]
                state = self._unknown(source, item, count, refusals)
                if state is None:
                    continue
                last_n = 0
            if first_n <= last_n:
                known = min(count, last_n - first_n + 1)
                effects += self._retry(Retry(source, session, sender_id, first_n, bodies[:known]))
                if known == count:
                    continue
                first_n, count = last_n + 1, count - known
                sent_at_us, bodies = sent_at_us[known:], bodies[known:]
            if first_n > last_n + 1 or state.properties.closed:
                refusals.append(not_next(session, sender_id, first_n, count, last_n + 1))
                continue
            size = sum(map(len, bodies))
            if size > small_bytes_max and max(map(len, bodies)) > (body_bytes_max := self.body_bytes_max):
                count, refused = too_large(session, sender_id, first_n, bodies, body_bytes_max)
                refusals += refused
                if count == 0:
                    continue
                sent_at_us, bodies = sent_at_us[:count], bodies[:count]
                size = sum(map(len, bodies))
            size += MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES
            if size > self._run_bytes_max:
                text = f"a run of {size} bytes: {self._run_bytes_max} at most; submit it in parts"
                refusals.append(Refusal(session, sender_id, first_n, count, Code.MALFORMED, text, first_n))
                continue
            waiting.append((RUN, session, sender_id, first_n, state.last_seq + 1, stored_at_us, sent_at_us, bodies))
            waiting_from.append(source)
            number += 1
            state.last_record = number
            state.last_seq += count
            state.last_n[sender_id] = first_n + count - 1
            hot.move_to_end(session)
            sizes.append(size)
            total += size
        self.waiting_bytes += total
        if self._states.to_ask:
            effects += self._states.ask()
        if refusals:
            effects.append(Refused(source, refusals))
        return effects

    def submit_any(self, source: Source, runs: list[list[Any]], now_us: int) -> list[Effect]:
        """As `submit`, also for runs with keys."""
        effects: list[Effect] = []
        for keyed, row in groupby(runs, lambda run: len(run) > RUN_ITEMS):
            if not keyed:
                effects += self.submit(source, [*row], now_us)
                continue
            for run in row:
                effects += self._submit_keyed(source, run, now_us)
        return effects

    def _submit_keyed(self, source: Source, run: list[Any], now_us: int) -> list[Effect]:
        session, sender_id, first_n, sent_at_us, bodies, keys = run
        now_us = self._last_stored_at_us = max(now_us, self._last_stored_at_us)
        states, refusals = self._states, list[Refusal]()
        state = states.hot.get(session)
        unknown = state is None or sender_id not in state.last_n or session in states.awaited
        if state is None or unknown or states.lacks(state, keys):
            state = self._unknown(source, run, len(bodies), refusals, keys)
            if state is None:
                return [*states.ask(), *([Refused(source, refusals)] if refusals else [])]
        effects: list[Effect] = []
        over_us = ago(self._leaps, now_us, self._key_honoured_us)
        last_n = state.last_n[sender_id]
        if (known := min(len(bodies), last_n - first_n + 1)) > 0:
            effects += self._retry(Retry(source, session, sender_id, first_n, bodies[:known]))
            first_n, sent_at_us, bodies, keys = first_n + known, sent_at_us[known:], bodies[known:], keys[known:]
        expected, at, end = last_n + 1, 0, 0
        while at < len(bodies) and first_n + at == expected:
            known_keys = state.keys or {}
            end = new_upto(keys, at, known_keys, over_us)
            if end > at:
                before = len(self._waiting)
                new = [session, sender_id, expected, sent_at_us[at:end], bodies[at:end]]
                effects += self.submit(source, [new], now_us)
                numbered = self._put_keys(state, keys[at:]) if len(self._waiting) > before else 0
                at, expected = (at + numbered if numbered == end - at else end), expected + numbered
                continue
            original = known_keys[keys[at]]
            if digest_of(bodies[at]) != original.digest:
                text = f"key {keys[at]!r} was used in session {session!r} for another message: give a new key"
                refusals.append(Refusal(session, sender_id, expected, 1, Code.CONFLICTING_KEY, text, expected))
                at += 1
                break
            self._number(source, state, (ALIAS, session, sender_id, expected, original.seq, now_us, original.digest))
            at, expected = at + 1, expected + 1
        if at < len(bodies):
            refusals.append(not_next(session, sender_id, first_n + at, len(bodies) - at, expected))
        return [*effects, Refused(source, refusals)] if refusals else effects

    def relay(self, source: Source, relay: Relay, now_us: int) -> list[Effect]:
        """Decide on a relay, whose names were checked."""
        states, session, sender_id = self._states, relay.session, relay.sender_id
        state, size = states.hot.get(session), len(relay.body or b"") + 3 * RECORD_OVERHEAD_BYTES
        if state is None or session in states.awaited or (sender_id and not state.whole and sender_id not in state.last_n):
            states.park(session, sender_id, source, relay, size)
            return [*states.ask()]
        now_us = self._last_stored_at_us = max(now_us, self._last_stored_at_us)
        answer, records = decide(relay, state.last_seq, state.last_n.get(sender_id, 0), state.properties, now_us)
        if records and len(relay.body or b"") > self.body_bytes_max:
            answer, records = Relayed(Outcome.TOO_LARGE, 0, state.last_seq, properties=state.properties), []
        if records:
            if sender_id not in state.last_n:
                states.add_sender(session, sender_id)
            state.last_seq, state.last_n[sender_id], state.properties = answer.head, relay.n, answer.properties
            self._waiting += records
            self._waiting_from += [_RELAY] * len(records)
            self._waiting_sizes += [0] * (len(records) - 1) + [size]  # no frame ends after a record without a size
            self.waiting_bytes += size
            state.last_record = self._cut_records + len(self._waiting)
        states.hot.move_to_end(session)
        if state.last_record <= self._committed_records:
            return [Decided(source, relay, answer)]
        self._decided.append((state.last_record, Decided(source, relay, answer)))
        return []

    def _put_keys(self, state: SessionState, keys: list[str | None]) -> int:
        """Add keys to the run that was numbered last; return how many messages it has."""
        record = self._waiting[-1]
        _, session, _, _, first_seq, stored_at_us, _, bodies = record
        keys = keys[: len(bodies)]
        if any(key is not None for key in keys):
            self._waiting[-1] = (KEYED, *record[1:], keys)
            size = sum(len(key.encode()) + 3 for key in keys if key is not None)
            self._waiting_sizes[-1] += size
            self.waiting_bytes += size
            for k, (key, body) in enumerate(zip(keys, bodies, strict=True)):
                if key is not None:
                    known = KnownKey(first_seq + k, stored_at_us, digest_of(body), state.last_record)
                    self._states.note_key(session, state, key, known)
        return len(bodies)

    def _number(self, source: Source, state: SessionState, record: tuple[Any, ...]) -> None:
        """Log a record that takes one number, and no seq."""
        _, session, sender_id, n, *_ = record
        state.last_n[sender_id] = n
        self._waiting.append(record)
        state.last_record = self._cut_records + len(self._waiting)
        self._states.hot.move_to_end(session)
        self._waiting_from.append(source)
        self._waiting_sizes.append(RECORD_OVERHEAD_BYTES)
        self.waiting_bytes += RECORD_OVERHEAD_BYTES

    def _note(self, waiter: Any, record: Unnumbered) -> None:
        self._last_stored_at_us = max(record.stored_at_us, self._last_stored_at_us)
        if isinstance(record, Leaps):
            self._leaps = record.leaps
        self._waiting.append(record._replace(stored_at_us=self._last_stored_at_us))
        self._waiting_from.append(waiter)
        self._waiting_sizes.append(RECORD_OVERHEAD_BYTES)
        self.waiting_bytes += RECORD_OVERHEAD_BYTES

    def _unknown(
        self, source: Source, item: list[Any], count: int, refusals: list[Refusal], keys: Sequence[str | None] = ()
    ) -> SessionState | None:
        """Handle a run, or a number that is given up, whose session, sender or keys are not in memory, or are being looked up.

        Refuses wrong names. Returns the state if it can be used: the sender is new. Otherwise the item waits for a look-up."""
        session, sender_id = item[0], item[1]
        if (refusal := stranger(session, sender_id, item[2], count, self.owns, self._partitions)) is not None:
            refusals.append(refusal)
            return None
        states = self._states
        state = states.hot.get(session)
        if state is not None and session not in states.awaited and not states.lacks(state, keys):
            if sender_id in state.last_n:
                return state
            if state.whole:
                states.add_sender(session, sender_id)
                return state
        size = sum(map(len, item[4])) if len(item) >= RUN_ITEMS else 0
        size += sum(len(key) for key in keys if key is not None)
        states.park(session, sender_id, source, item, size + MESSAGE_OVERHEAD_BYTES * count + RECORD_OVERHEAD_BYTES, keys)
        return None

    def _give_up(self, source: Source, numbers: list[list[Any]], now_us: int) -> list[Effect]:
        effects: list[Effect] = []
        refusals: list[Refusal] = []
        self._last_stored_at_us = max(now_us, self._last_stored_at_us)
        states = self._states
        for session, sender_id, n in numbers:
            state = states.hot.get(session)
            if state is None or sender_id not in state.last_n or session in states.awaited:
                state = self._unknown(source, [session, sender_id, n], 1, refusals)
                if state is None:
                    continue
            last_n = state.last_n[sender_id]
            if n <= last_n:
                effects += self._retry(Retry(source, session, sender_id, n, [None]))
                continue
            if n > last_n + 1:
                refusals.append(not_next(session, sender_id, n, 1, last_n + 1))
                continue
            self._number(source, state, (SKIP, session, sender_id, n, self._last_stored_at_us))
        if refusals:
            effects.append(Refused(source, refusals))
        return [*effects, *states.ask()]

    # ------------------------------------------------------------------ sessions that are not in memory

    def _on_looked_up(self, event: LookedUp) -> list[Effect]:
        """Handle what has waited for these sessions as if it came now, in its order."""
        states = self._states
        effects: list[Effect] = []
        if event.told is None:
            parked, failed = states.not_told(event.asked)
            effects += failed
            for source, kind, items in _in_rows(parked):
                if kind is Relay:
                    effects += [Decided(source, relay, Relayed(Outcome.UNAVAILABLE)) for relay in items]
                    continue
                refused = [unavailable(item[0], item[1], item[2], len(item[4]) if kind is Submitted else 1) for item in items]
                effects.append(Refused(source, refused))
            return [*effects, *states.ask()]
        parked, ready = states.told(event.asked, event.told)
        for source, kind, items in _in_rows(parked):
            if kind is Relay:
                effects += [effect for relay in items for effect in self.relay(source, relay, event.now_us)]
            else:
                effects += (self.submit_any if kind is Submitted else self._give_up)(source, items, event.now_us)
        effects += states.loaded(ready)
        self._let_go()
        return [*effects, *states.ask()]

    def _let_go(self) -> None:
        """Forget states that are beyond the bounds."""
        states = self._states
        if crowded := states.crowded:
            uncommitted = [self._waiting, *(records for _, records, _ in self._in_frames)]
            busy = {(record[1], record[2]) for records in uncommitted for record in records if record[1] in crowded}
            states.drop_senders(busy, self._committed)
        if states.full_of_keys:
            over_us = ago(self._leaps, self._last_stored_at_us, self._key_honoured_us)
            states.drop_keys(self._committed_records, self._committed, over_us)
        if states.too_many:
            states.evict(self._committed_records, self._committed)

    # ------------------------------------------------------------------ frames

    def is_frame_due(self, frames_in_flight: int) -> bool:
        """Whether to cut a frame now. A frame has a high fixed cost, so only a full one is sent while another is in flight."""
        return self.waiting_bytes >= self._limits.frame_bytes_target if frames_in_flight else self.waiting_bytes > 0

    def cut_frame(self, index: int) -> list[tuple[Any, ...]]:
        """Take what waits, in order, up to about `frame_bytes_target`: the records of the frame `index`."""
        records, sources = self._waiting, self._waiting_from
        if not records or index <= self._last_cut:
            violated("a frame is cut out of order, or from nothing")
        target = self._limits.frame_bytes_target
        if self.waiting_bytes <= target:
            self._waiting, self._waiting_from, self._waiting_sizes, self.waiting_bytes = [], [], [], 0
        else:
            at, size = 0, 0
            for size in accumulate(self._waiting_sizes):
                at += 1
                if size >= target:
                    break
            self._waiting, self._waiting_from, self._waiting_sizes = records[at:], sources[at:], self._waiting_sizes[at:]
            self.waiting_bytes -= size
            records, sources = records[:at], sources[:at]
        self._last_cut = index
        self._cut_records += len(records)
        self._in_frames.append((index, records, sources))
        return records

    def committed(self, upto: int) -> list[Effect]:
        """All frames up to `upto` are committed: their acks leave, and their runs may be read."""
        effects: list[Effect] = []
        readable: list[Run] = []
        sessions, in_frames = self._states.hot, self._in_frames
        self._committed = max(upto, self._committed)
        while in_frames and in_frames[0][0] <= upto:
            _, records, sources = in_frames.popleft()
            self._committed_records += len(records)
            if self._retries:
                self._answer_retries(records, sources)
            acks: dict[Source, list[tuple[str, str, int, int, int, int]]] = {}
            ack: tuple[str, str, int, int, int, int]
            for record, source in zip(records, sources, strict=True):
                if record[0] == RUN:
                    _, session, sender_id, first_n, first_seq, _, _, bodies = record
                    count = len(bodies)
                    sessions[session].committed_seq = first_seq + count - 1
                    ack = (session, sender_id, first_n, count, first_seq, False)
                    readable.append(record)  # type: ignore[arg-type]  # a plain tuple of a Run's shape: 0.3 µs less
                    if source is _RELAY:
                        continue
                elif source is _RELAY:
                    if record[0] == REVISED:  # each edit and each deletion has one in its frame
                        self._tails.drop(record[1])
                        effects.append(Changed(record[1]))
                    continue
                elif record[0] == KEYED:
                    run = Run(RUN, *record[1:8])
                    last_seq = run.first_seq + len(run.bodies) - 1
                    sessions[run.session].committed_seq = last_seq
                    ack = (run.session, run.sender_id, run.first_n, len(run.bodies), run.first_seq, False)
                    readable.append(run)
                elif record[0] == ALIAS:
                    ack = (record[1], record[2], record[3], 1, record[4], REPEATED_KEY)
                elif record[0] in (TRIM, FLOOR, LEAPS):
                    self._noted(record)
                    effects.append(Done(source))
                    continue
                else:
                    ack = (record[1], record[2], record[3], 1, 0, False)
                answers = acks.get(source)
                if answers is None:
                    answers = acks[source] = []
                    effects.append(_new(Acked, (source, answers)))
                answers.append(ack)
        if self._decided:
            effects += [one for due, one in self._decided if due <= self._committed_records]
            self._decided = [one for one in self._decided if one[0] > self._committed_records]
        if readable:
            self._tails.extend(readable)
            effects.append(_new(Readable, (readable,)))
        if self._retries:
            due = [key for key, (records_due, _) in self._retries.items() if records_due <= self._committed_records]
            effects += [Recall(self._retries.pop(key)[1]) for key in due]
        if self._states.too_many or self._states.crowded or self._states.full_of_keys:
            self._let_go()
        return effects

    def _noted(self, record: tuple[Any, ...]) -> None:
        """A record without a number is committed: the messages that it removes leave the cache."""
        if record[0] == TRIM:
            self._tails.drop(record[1])
        elif record[0] == FLOOR:
            self._tails.clear()

    # ------------------------------------------------------------------ retries

    def _answer_retries(self, records: Sequence[tuple[Any, ...]], sources: Sequence[Source]) -> None:
        """Drop retries that the acks of these records answer: by the same source, with the same bodies."""
        retries = self._retries
        for record, source in zip(records, sources, strict=True):
            if record[0] not in (RUN, KEYED):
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
        """Answer the retry when everything numbered so far is committed. The same retry twice gets one answer."""
        if has_epochs(retry.sender_id):  # the log may not have this number
            text = "this outbox id is reserved for relays: use a random one"
            refusal = Refusal(retry.session, retry.sender_id, retry.first_n, len(retry.bodies), Code.INVALID_SENDER, text, 0)
            return [Refused(retry.source, [refusal])]
        if not self._waiting and not self._in_frames:
            return [Recall(retry)]
        self._put_retry(retry, self._cut_records + len(self._waiting))
        return []

    def _put_retry(self, retry: Retry, due: int) -> None:
        """Answer the retry when `due` records are committed."""
        key = (retry.source, retry.session, retry.sender_id, retry.first_n)
        due_before, before = self._retries.get(key, (0, retry))
        self._retries[key] = max(due, due_before), max(before, retry, key=lambda one: len(one.bodies))


def _in_rows(parked: list[tuple[Source, Any]]) -> Iterator[tuple[Source, type, list[Any]]]:
    """Group what has waited, in its order: runs of one source in a row, numbers that it gives up, or its relays."""

    def kind_of(item: Any) -> type:
        return Relay if isinstance(item, Relay) else Submitted if len(item) >= RUN_ITEMS else GivenUp

    for (source, kind), row in groupby(parked, key=lambda one: (one[0], kind_of(one[1]))):
        yield source, kind, [item for _, item in row]
