"""A real sequencer with a fake store, for tests of streams. The store answers from the frames that a lookup names."""

from collections import Counter, deque
from itertools import count

from trilogue import wire
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of
from trilogue.actors.protocol.format.records import KEYED, RUN, headers_of, keys_of, pack_records, unpack_items, unpack_record
from trilogue.actors.protocol.ids import STREAMS
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AnsweredEffect,
    LookupEffect,
    LookupResultEvent,
    PostponedEffect,
    RecalledEvent,
    RecallEffect,
    StoredSessionState,
)
from trilogue.actors.protocol.sequencing.submissions import check_submit


def row(body=b"x", key=None, headers=b"", session="s", sender="ann"):
    return session, sender, body, key, headers


def submit_of(n, rows, *, number=1, secret="first", after=0, given_up=(), origin=""):
    sessions, senders, bodies, keys, headers = map(list, zip(*rows, strict=True))
    batch = wire.Batch(sessions, senders, origin, n, 0, 0, 5, bodies, keys, headers).shortest()
    return wire.Submit(number, batch, secret, after, given_up)


class StreamedLog:
    """`heard` has the responses. With `tells_all`, the store reports all of a session's keys, and else the requested ones."""

    def __init__(self, limits=DEFAULT_LIMITS, *, tells_all=False, knows_names=True):
        self.limits, self.tells_all, self.now_us = limits, tells_all, 1000
        self.frames, self.heard, self.lookups, self.effects = [], [], [], deque()
        self._ids = count(1)
        self.take_over()
        if knows_names:
            self.sequencer.uncached_names.page_read([], None)

    def take_over(self):
        """Continue with a new writer. What the old one has not committed is lost."""
        times = [unpack_record(item).stored_at_us for item in self.log]
        self.sequencer = Sequencer(0, 1, self.limits, len(self.frames), max(times, default=0))
        self.effects.clear()

    @property
    def log(self):
        return [item for frame in self.frames for item in frame]

    def bodies(self, session="s"):
        return [body for item in self.log if item[0] in (RUN, KEYED) and item[1] == session for body in item[7]]

    @property
    def keys_asked(self):
        return [key for lookup in self.lookups for query in lookup.asked for key in query.keys]

    def post(self, n, *rows, refusals=None, **options):
        message = submit_of(n, rows, **{"number": next(self._ids), **options})
        check_submit(message)
        self.effects += self.sequencer.submit("client", message, self.now_us, refusals or {})
        return self

    def submit(self, n, *rows, **options):
        """Return the seqs and the notes (row, code, number) of one submission, or the code that postpones it."""
        self.post(n, *rows, **options).settle()
        return self.outcomes()[-1]

    def outcomes(self):
        return [
            (one.seqs, [(note.row, note.code, note.number) for note in one.notes]) if type(one) is AnsweredEffect else one.code
            for one in self.heard
        ]

    def settle(self, *, commits=True):
        while self.effects or (commits and self.sequencer.queue):
            if self.effects:
                self.serve()
            else:
                self.commit()
        return self

    def commit(self):
        self.frames.append(unpack_items(pack_records(self.sequencer.cut_frame(len(self.frames) + 1))))
        self.effects += self.sequencer.committed(len(self.frames))

    def serve(self, *, fails=False):
        effect = self.effects.popleft()
        if isinstance(effect, LookupEffect):
            self.lookups.append(effect)
            items = [item for frame in self.frames[: effect.upto] for item in frame]
            told = None if fails else [self._state(items, *query) for query in effect.asked]
            self.effects += self.sequencer.handle(LookupResultEvent(effect.asked, told, self.now_us))
        elif isinstance(effect, RecallEffect):
            own = [unpack_record(item) for item in self.log if item[1:3] == [effect.retry.session, effect.retry.sender_id]]
            self.effects += self.sequencer.handle(RecalledEvent(effect.retry, None if fails else own))
        elif isinstance(effect, AnsweredEffect | PostponedEffect):
            self.heard.append(effect)

    def _state(self, items, session, senders, keys):
        if session == STREAMS:
            last = Counter()
            for item in items:
                last[item[2][-32:]] = max(last[item[2][-32:]], item[3] + (len(item[7]) - 1 if item[0] in (RUN, KEYED) else 0))
            return StoredSessionState(0, {one: last[one] for one in senders if last[one]}, False)
        runs = [item for item in items if item[1] == session and item[0] in (RUN, KEYED)]
        known = {
            key: KnownKey(run[4] + k, run[5], digest_of(run[7][k]), 0, (headers_of(run) or [b""] * len(run[7]))[k])
            for run in runs
            for k, key in enumerate(keys_of(run))
            if key is not None and (self.tells_all or key in keys)
        }
        return StoredSessionState(sum(len(run[7]) for run in runs), {}, True, known, self.tells_all and bool(keys))
