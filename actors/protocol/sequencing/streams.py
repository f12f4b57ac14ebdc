"""Stores the batches that clients submit: each message once, and each client's messages in order. Pure.

A client numbers all its messages with one counter, whatever their sessions, senders and logs. Those messages are a *stream*.
A log remembers only the stream's last number, which is the highest in any of its records. Suppose that this is 20:

    SUBMIT 31-35, after 20   is new, although 21-30 have gone to other logs.
    SUBMIT 41-45, after 35   is refused until 31-35 have arrived.
    SUBMIT 11-20             is a retry, and gets the seqs that a store recalls.

The rules are:

- *One at a time.* A stream's submissions are decided in order. While one waits for a store, other streams continue.
- *Retries first.* A retry is compared with its original once that is committed, and before any later row gets a seq.
- *Spoiled streams.* A retry may have no original, or one with another body, if an outbox file was copied or its system has
  moved. The client then sends its rows again in a new stream. So that no later row overtakes them, this one takes no more.
- *Every row leaves a record,* unless its names are invalid or forbidden. A row that is refused or given up becomes a SKIP, so
  that no late copy of it is stored. One that repeats an idempotency key becomes an ALIAS (``idempotency_keys``).
- *One response.* A submission is answered when all its records are committed. That is *late* if an earlier commit had some.

A SUBMIT without a secret belongs to no stream (``former_numbers``).

Rows are numbered in bulk. Only the *doubtful* ones are decided singly: those that are unwanted, that go to a closed session, or
whose keys may have been used.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import compress, count, filterfalse, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from trilogue import wire
from trilogue.actors.protocol.format.headers import drops_headers
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of, is_honoured
from trilogue.actors.protocol.format.records import ALIAS, NO_PROPERTIES, SKIP, Numbered, run_starts
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import STREAMS, has_random_id, partition_of, stream_id_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing import conditional_writes, sequencer_events
from trilogue.actors.protocol.sequencing.conditional_writes import CONFLICT_TEXT, closed_text, elsewhere_text
from trilogue.actors.protocol.sequencing.former_numbers import NO_ROW, new_rows_of, predecessors_of
from trilogue.actors.protocol.sequencing.record_queue import RECORD_OVERHEAD_BYTES, RecordQueue
from trilogue.actors.protocol.sequencing.restricted_calls import has_call, is_call, key_to_use, own_key, with_key_use
from trilogue.actors.protocol.sequencing.sequencer_events import Effect, PostponedEffect, Retry
from trilogue.actors.protocol.sequencing.session_cache import SessionState, SessionStates
from trilogue.actors.protocol.sequencing.submissions import Refusals, Submission, invalid_names, oversized
from trilogue.wire import REPEATED_KEY, Batch, RowNote, SessionStateQuery

BULK_KEYS_SHARE: Final = 16
"""Keys arrive in bulk if a batch has `session_keys_hot_max` / BULK_KEYS_SHARE of them."""
SECRETS_CACHED_MAX: Final = 4096
_ANOTHER_STREAM: Final = "this number belongs to another message: send the message in a new stream"
_is_closed = attrgetter("properties.closed")
_id_of = lru_cache(SECRETS_CACHED_MAX)(stream_id_of)


class StreamState:
    __slots__ = ("id", "is_spoiled", "last_n", "last_position", "origin", "queue")

    def __init__(self, stream_id: str) -> None:
        self.id = stream_id
        self.origin = f"/{stream_id}"
        self.last_n = -1  # Until a store has reported it.
        self.last_position = 0  # That of its newest record.
        self.is_spoiled = False
        self.queue: deque[Submission] = deque()  # Only the first is being decided.


class _Survey(NamedTuple):
    """What some rows need. The first of them can be decided now, as far as there are `states`."""

    states: list[SessionState]
    doubtful: list[int]
    lacking: dict[str, list[str]]  # The sessions to look up for the other rows, each with the keys that they use.
    bypassing: list[int]  # The rows whose keys are plainly new.


class Streams:
    """The streams of one log. The methods return effects, and `SessionStates.ask` may then have a lookup too."""

    def __init__(self, partition: int, partitions: int, limits: Limits, queue: RecordQueue, states: SessionStates) -> None:
        self.parked_bytes = 0
        self.cold_batches = 0  # How often a batch has needed a lookup, or has added a session to the cache.
        self.has_copies = False  # Whether a move has added records of streams since the takeover.
        self._partition = partition
        self._partitions = partitions
        self._limits = limits
        self._queue = queue
        self._states = states
        self._bulk_keys_min = max(2, limits.session_keys_hot_max // BULK_KEYS_SHARE)
        self._streams: OrderedDict[str, StreamState] = OrderedDict()  # The least recently used comes first.
        self._covers_upto = queue.committed  # The records of all other streams lie in the frames up to this one.
        self._unknown: dict[str, StreamState] = {}  # Those whose last numbers must be looked up.
        self._former = StreamState("")  # Orders the submissions that may store rows under their former numbers.
        self._is_asking = False
        self._unanswered: set[tuple[sequencer_events.Source, int]] = set()
        self._due: deque[tuple[int, Submission]] = deque()  # Each waits for the commit of a position.
        self._readable_position = 0  # The committed position, but during a commit the one before it.

    def submit(self, source: sequencer_events.Source, message: wire.Submit, refusals: Refusals) -> list[Effect]:
        """Take a SUBMIT that `check_submit` has accepted."""
        if (source, message.id) in self._unanswered:
            return []
        batch = message.batch
        sessions = batch.sessions
        invalid = invalid_names(batch)
        if self._partitions > 1:
            for session in filterfalse(self._states.hot.__contains__, dict.fromkeys(batch.listed(sessions))):
                if partition_of(session, self._partitions) != self._partition:
                    return [PostponedEffect(source, message.id, Code.NOT_HERE, elsewhere_text(session, self._partitions))]
        if (size_bytes := batch.size_bytes) > self._limits.body_bytes_max:
            refusals = {**oversized(batch, self._limits.body_bytes_max), **refusals}
        if message.secret:
            stream = self._stream(_id_of(message.secret))
            batch = replace(batch, origins=stream.origin)
        else:
            stream = self._former if any(map(has_random_id, batch.listed(batch.origins))) else StreamState("")
            stream.last_n = 0
        one = Submission(source, message, batch, size_bytes, {**refusals, **invalid} if invalid else refusals)
        one.stream = stream
        self._unanswered.add((source, message.id))
        self.parked_bytes += size_bytes
        stream.queue.append(one)
        if len(stream.queue) > 1:
            return []
        if stream.last_n < 0:
            self._unknown[stream.id] = stream
            return self._ask()
        return self.advance(stream)

    def advance(self, stream: StreamState) -> list[Effect]:
        """Decide the stream's submissions, until one must wait."""
        effects: list[Effect] = []
        while stream.queue:
            one = stream.queue[0]
            if (batch := one.batch) is not None:
                if one.decided < 0:
                    if one.after > stream.last_n and stream.id and not stream.is_spoiled:
                        text = f"number {one.after} of this client is missing"
                        effects.append(self._postpone_first(stream, Code.OUT_OF_ORDER, text))
                        continue
                    if self._begin(stream, one, batch):
                        return effects + self._when_committed(stream.last_position, one)
                if (one.skipped and not self._explain_skipped(one, batch)) or not self._number(stream, one, batch):
                    break
            stream.queue.popleft()
            self.parked_bytes -= one.size_bytes
            effects += self._when_committed(self._queue.last_position, one)
        return effects

    def committed(self) -> list[Effect]:
        """Return the responses and the recalls that have waited for the newly committed records."""
        effects: list[Effect] = []
        while self._due and self._due[0][0] <= self._queue.committed_position:
            effects += self._continue(self._due.popleft()[1])
        self._readable_position = self._queue.committed_position
        return effects

    def _when_committed(self, position: int, one: Submission) -> list[Effect]:
        if position <= self._queue.committed_position:
            return self._continue(one)
        self._due.append((self._queue.last_position, one))
        return []

    def _continue(self, one: Submission) -> list[Effect]:
        if one.recalling:
            before = [] if one.stream.id else [*predecessors_of(one)]
            one.recalling += len(before)
            return [*map(sequencer_events.RecallEffect, [*_retries_of(one), *before])]
        self._unanswered.discard((one.asker, one.id))
        return [one.answer(self._readable_position)]

    def postpone(self, stream: StreamState, text: str = conditional_writes.UNKNOWN_STATE_TEXT) -> list[Effect]:
        """Refuse all of the stream's waiting submissions for now, because no store has responded."""
        return [self._postpone_first(stream, Code.UNAVAILABLE, text) for _ in range(len(stream.queue))]

    def _postpone_first(self, stream: StreamState, code: Code, text: str) -> PostponedEffect:
        one = stream.queue.popleft()
        self.parked_bytes -= one.size_bytes
        self._unanswered.discard((one.asker, one.id))
        return PostponedEffect(one.asker, one.id, code, text, max(0, stream.last_n))

    # ------------------------------------------------------------------ the cache of streams

    def _stream(self, stream_id: str) -> StreamState:
        streams = self._streams
        if (stream := streams.get(stream_id)) is not None:
            streams.move_to_end(stream_id)
            return stream
        for old in [*islice(streams.values(), max(0, len(streams) + 1 - self._limits.streams_hot_max))]:
            if not old.queue and old.last_position <= self._queue.committed_position:
                self._covers_upto = self._queue.committed
                del streams[old.id]
        stream = streams[stream_id] = StreamState(stream_id)
        return stream

    def _ask(self) -> list[Effect]:
        if self._is_asking or not self._unknown:
            return []
        self._is_asking = True
        asked = SessionStateQuery(STREAMS, [*islice(self._unknown, self._limits.states_names_max)], [])
        return [sequencer_events.LookupEffect(self._queue.committed if self.has_copies else self._covers_upto, [asked])]

    def looked_up(self, asked: SessionStateQuery, told: sequencer_events.StoredSessionState | None) -> list[Effect]:
        """Take the last numbers of some streams, or None if no store has responded."""
        self._is_asking = False
        effects: list[Effect] = []
        for stream in [*map(self._unknown.pop, asked.senders)]:
            if told is None:
                effects += self.postpone(stream)
            else:
                stream.last_n = told.last_n.get(stream.id, 0)
                effects += self.advance(stream)
        return effects + self._ask()

    # ------------------------------------------------------------------ retries

    def _begin(self, stream: StreamState, one: Submission, batch: Batch) -> int:
        """Return how many of the first rows are retries."""
        if not stream.id:
            retries = len(batch)
        elif isinstance(batch.ns, int):
            retries = 0 if batch.ns > stream.last_n else min(len(batch), stream.last_n + 1 - batch.ns)
        else:
            retries = bisect_right(batch.ns, stream.last_n)
        one.decided = one.recalling = retries
        one.seqs = [0] * retries
        return retries

    def recalled(self, retry: Retry, records: list[Numbered] | None) -> list[Effect]:
        """Take the originals of a retry, or None if no store could be read."""
        one: Any = retry.source
        stream: StreamState = one.stream
        if not stream.queue or stream.queue[0] is not one:
            return []
        if records is None:
            return self.postpone(stream, conditional_writes.UNREAD_TEXT)
        originals = conditional_writes.originals_in(records)
        for n, body in enumerate(retry.bodies, retry.first_n):
            if not stream.id and n in originals:
                one.found.add((retry.session, retry.sender_id, n))
            if (row := n + retry.row_shift) == NO_ROW:
                continue
            if (original := originals.get(n)) is None:
                one.notes.append(RowNote(row, Code.OUT_OF_ORDER, _ANOTHER_STREAM, 0))
                stream.is_spoiled = True
            elif original.differs_from(body):
                one.notes.append(RowNote(row, Code.CONFLICTING_RETRY, CONFLICT_TEXT.format(n), 0))
                stream.is_spoiled = True
            elif original.seq:
                one.seqs[row] = original.seq
                one.notes.append(RowNote(row, Code.OK, "", REPEATED_KEY if original.is_alias else 1))
            elif body is not None:
                one.skipped.append(row)
        one.recalling -= len(retry.bodies)
        if one.recalling:
            return []
        if not stream.id:
            stream.is_spoiled = False
            one.make_new(new_rows_of(one))
        return self.advance(stream)

    def _explain_skipped(self, one: Submission, batch: Batch) -> bool:
        """Refuse the skipped retries again, as far as their reasons still hold. Return False if that must wait."""
        part = batch.take(one.skipped)
        survey = self._survey(part, (), may_bypass=False)
        for row, state, fields in zip(one.skipped, survey.states, part.rows(), strict=False):
            session, *_, body, key, headers = fields
            refusal, _, _ = self._judge(one, row, state, session, fields[1], body, key, headers)
            one.notes += filter(None, [refusal])
        del one.skipped[: len(survey.states)]
        if one.skipped:
            self._states.want_names(one.stream, {}, survey.lacking)
        return not one.skipped

    # ------------------------------------------------------------------ new rows

    def _number(self, stream: StreamState, one: Submission, batch: Batch) -> bool:
        """Give the new rows their records. Return False if some must wait for a lookup."""
        rows = len(batch.bodies)
        if stream.is_spoiled:
            one.notes += (RowNote(row, Code.OUT_OF_ORDER, _ANOTHER_STREAM, 0) for row in range(one.decided, rows))
            one.seqs += [0] * (rows - one.decided)
            return True
        while (first := one.decided) < rows:
            part = batch.part(first, rows) if first else batch
            size_bytes = part.size_bytes if first else one.size_bytes
            while size_bytes > self._limits.frame_bytes_target + self._limits.body_bytes_max and len(part) > 1:
                size_bytes = (part := part.part(0, len(part) // 2)).size_bytes
            survey = self._survey(part, [row - first for row in one.unwanted] if one.unwanted else ())
            if ready := len(survey.states):
                if ready < len(part.bodies):
                    size_bytes = (part := part.part(0, ready)).size_bytes
                one.first_position = one.first_position or self._queue.last_position + 1
                self._record(one, part, size_bytes, survey)
                one.decided += ready
                stream.last_n = part.ns + ready - 1 if isinstance(part.ns, int) else part.ns[-1]
                stream.last_position = self._queue.last_position
            if survey.lacking:
                self.cold_batches += 1
                self._states.want_names(stream, {}, survey.lacking)
                return False
        return True

    def _survey(self, part: Batch, unwanted: Iterable[int], *, may_bypass: bool = True) -> _Survey:
        states = self._states
        sessions = part.listed(part.sessions)
        found: list[Any] = [*map(states.hot.get, sessions)]
        ready = len(found)
        lacking: dict[str, list[str]] = {}
        if not all(found):
            self.cold_batches += 1
            for row in states.find_missing(sessions, found):
                lacking[sessions[row]] = []
                ready = min(ready, row)
        keyed: Sequence[int] = ()
        bypassing: list[int] = []
        if (keys := part.keys) is not None:
            keyed = range(len(keys)) if all(keys) else [*compress(count(), keys)]
            if may_bypass and len(keyed) >= self._bulk_keys_min and not has_call("".join(sessions), part.bodies):
                bypassing, keyed = states.sort_keys(keyed, sessions, keys, found)
            ready = min(ready, self._survey_keys(part, sessions, found, keyed, lacking))
        del found[ready:]
        doubtful = {*unwanted, *keyed}
        if [state for state in found if state.properties is not NO_PROPERTIES]:
            doubtful.update(compress(count(), map(_is_closed, found)))
        if bypassing and (doubtful or lacking):
            bypassing = [row for row in bypassing if row < ready and row not in doubtful]
        rows = sorted(row for row in doubtful if 0 <= row < ready) if doubtful else []
        return tuple.__new__(_Survey, (found, rows, lacking, bypassing))

    def _survey_keys(
        self, part: Batch, sessions: list[str], found: list[Any], rows: Iterable[int], lacking: dict[str, list[str]]
    ) -> int:
        """Add to `lacking` the keys of these rows that only a store knows. Return the first such row, or else the end."""
        states, queue, senders = self._states, self._queue, part.listed(part.senders)
        keys: Any = part.keys
        needs: list[tuple[int, list[str]]] = []
        for row in rows:
            needs.append((row, needed := [keys[row]]))
            if is_call(sessions[row], part.bodies[row]):
                needed.append(own_key(senders[row], keys[row]))
                if found[row] is not None and found[row].keys and sessions[row] not in states.awaited:
                    states.doubt_keys(found[row], needed, queue.committed_position, queue.committed, self._keys_over_us)
        first = len(part)
        for row, needed in needs:  # Only now, because `doubt_keys` may evict what an earlier row needs.
            if any(states.lacking_keys(sessions[row], found[row], needed)):
                lacking.setdefault(sessions[row], []).extend(needed)
                first = min(first, row)
        return first

    @property
    def _keys_over_us(self) -> int:
        return self._queue.time_before(self._limits.key_honoured_ms * 1000)

    def _record(self, one: Submission, part: Batch, size_bytes: int, survey: _Survey) -> None:
        """Queue the rows as one record, or as several if a SKIP or an ALIAS divides them."""
        queue, found, seqs = self._queue, survey.states, list[int]()
        new = replace(part, seqs=seqs, stored_at_us=queue.stored_at_us)
        if survey.doubtful and part.keys:  # A call may get another key, and a header.
            new.keys, new.headers = [*part.keys], [*(part.headers or [b""] * len(part))]
        if survey.bypassing:
            self._states.bypass(survey.bypassing, part.listed(part.sessions), part.keys or [], found)
        start = 0
        for row in survey.doubtful:
            self._count(found[len(seqs) : row], seqs)
            if (record := self._decide(one, new, row, found[row])) is not None:
                if start < row:
                    piece = new.part(start, row)
                    self._add(piece, piece.size_bytes, found[start:row], survey)
                found[row].last_record = queue.add(record, RECORD_OVERHEAD_BYTES)
                seqs.append(record[4] if record[0] == ALIAS else 0)
                start = row + 1
        self._count(found[len(seqs) :] if seqs else found, seqs)
        if not start:
            self._add(new, size_bytes, found, survey)
        elif start < len(new):
            piece = new.part(start, len(new))
            self._add(piece, piece.size_bytes, found[start:], survey)
        one.seqs += seqs

    def _count(self, found: list[SessionState], seqs: list[int]) -> None:
        """Give rows of the next record their seqs."""
        position = self._queue.last_position + 1
        for state in found:
            state.last_seq = seq = state.last_seq + 1
            state.last_record = position
            seqs.append(seq)

    def _add(self, batch: Batch, size_bytes: int, found: list[SessionState], survey: _Survey) -> None:
        position = self._queue.add(batch, size_bytes, found)
        if isinstance(batch.sessions, str):  # For many rows, that would cost more than to revive the sessions later.
            self._states.hot.move_to_end(batch.sessions)
        if survey.bypassing:
            self._states.bypassed.append((position, batch))

    def _decide(self, one: Submission, new: Batch, row: int, state: SessionState) -> tuple[Any, ...] | None:
        """Return the SKIP or the ALIAS of a doubtful row, or None if it is a new message, whose key is then cached."""
        columns = new.sessions, new.senders, new.origins
        session, sender, origin = (column if isinstance(column, str) else column[row] for column in columns)
        body, key, headers = new.bodies[row], new.keys and new.keys[row], new.headers[row] if new.headers else b""
        refusal, key, original = self._judge(one, one.decided + row, state, session, sender, body, key or None, headers)
        names, now_us = (session, sender + origin, new.numbers(new.ns)[row]), self._queue.stored_at_us
        if refusal is not None or one.decided + row in one.unwanted:
            one.notes += filter(None, [refusal])
            return SKIP, *names, now_us
        if original is not None:
            one.notes.append(RowNote(one.decided + row, Code.OK, "", REPEATED_KEY))
            return ALIAS, *names, original.seq, now_us, original.digest
        if key and new.keys and new.headers:
            if is_call(session, body):
                headers = with_key_use(body, headers, key, state.keys or {}, self._limits.body_bytes_max)
            new.keys[row], new.headers[row] = key, headers
            position = self._queue.last_position + 1
            self._states.note_new_key(session, state, key, state.last_seq + 1, now_us, body, headers, position)
        return None

    def _judge(
        self,
        one: Submission,
        row: int,
        state: SessionState,
        session: str,
        sender: str,
        body: bytes,
        key: str | None,
        headers: bytes,
    ) -> tuple[RowNote | None, str | None, KnownKey | None]:
        """Return a row's refusal, the stored form of its key, and the message that has used that key."""
        if row in one.unwanted:
            why = one.unwanted[row]
            return why and RowNote(row, *why, 0), key, None
        known, original = state.keys or {}, None
        if key is not None:
            over_us, freed_upto, stored_key = self._keys_over_us, state.properties.after, key
            if is_a_call := is_call(session, body):  # A call's key outlasts the deletion of its message.
                stored_key, freed_upto = key_to_use(key, own_key(sender, key), headers, known, over_us), 0
            if is_honoured(original := known.get(stored_key), over_us, freed_upto) and original is not None:
                if digest_of(body) != original.digest:
                    other = "another message"
                elif drops_headers(headers, original.headers) and not is_a_call:
                    other = "a message with other headers"
                else:
                    return None, stored_key, original
                text = f"key {key!r} was used in session {session!r} for {other}: use a new key"
                return RowNote(row, Code.CONFLICTING_KEY, text, original.seq), stored_key, None
            key = stored_key
        return RowNote(row, Code.CLOSED, closed_text(session), 0) if state.properties.closed else None, key, None


def _retries_of(one: Submission) -> Iterable[Retry]:
    """Yield a retry for each run among the submission's first rows. A given-up row has no body to compare."""
    assert one.batch is not None
    old = one.batch.part(0, one.decided)
    sessions, sender_ids, ns = old.listed(old.sessions), old.listed(old.sender_ids), old.numbers(old.ns)
    bodies: list[bytes | None] = [*old.bodies]
    for row, why in one.unwanted.items():
        if why is None and row < len(bodies):
            bodies[row] = None
    starts = run_starts(Batch(old.sessions, old.senders, old.origins, old.ns, 0, 0, 0, old.bodies))
    for start, stop in zip(starts, [*starts[1:], len(old)], strict=True):
        yield Retry(one, sessions[start], sender_ids[start], ns[start], bodies[start:stop], row_shift=start - ns[start])
