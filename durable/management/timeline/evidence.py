"""What an actor's remaining commits prove about its events. Pure.

- A commit has the steps and the last failure of the unfinished event only. Those of a finished event are in earlier commits,
  until these are trimmed.
- A one-way or scheduled call has no outcome. It has succeeded if the trail (``commits.origins``) would list it as skipped
  otherwise. If the trail has overflowed, and the commits around the call are gone, its end is unknown.
- The first few failures of an event are not committed, so the number of attempts is a lower bound.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import SCHEDULE, unpack_call
from trilogue.commits.commit import NO_LOGS, HandlerCommit, Parked
from trilogue.commits.long_calls import STOP
from trilogue.commits.origins import trail_of
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.timeline.steps import StoredJournal
from trilogue.durable.replay.recorder import with_end
from trilogue.durable.retries import LETTER_START, DeadLetter


class Firing(NamedTuple):
    """The event of a timer. `due_us` is negative if it is unknown."""

    timer: str
    due_us: int


type EventKey = int | Firing
"""A message's seq, or a `Firing`."""


@dataclass
class EventEvidence:
    """What is known about one event. `cursor` and `body` are set for a timer: the seq that it followed, and its call."""

    ending: CallStatus | None = None
    work: StoredJournal = field(default_factory=StoredJournal)
    is_seen: bool = False  # Whether the commits cover the event's end, so that `work` has all that it has recorded.
    reason: str = ""  # The traceback of the last failed attempt.
    failures: dict[int, int] = field(default_factory=dict)  # By the first one's time, because a retry command resets the count.
    cursor: int = 0
    body: bytes = b""


class Evidence:
    """The records of the events that these consecutive commits mention. `has_first` says that they begin with the actor's."""

    def __init__(self, commits: Sequence[HandlerCommit], *, has_first: bool) -> None:
        self._commits = commits
        self._has_first = has_first
        self._records: dict[EventKey, EventEvidence] = {}
        self._note_trail(commits[0])
        self._note_unfinished(commits[0])
        for earlier, later in pairwise(commits):
            self._note_finished(earlier, later)
            self._note_unfinished(later)

    @property
    def timers(self) -> Iterator[tuple[Firing, EventEvidence]]:
        return ((key, record) for key, record in self._records.items() if isinstance(key, Firing))

    def of_message(self, seq: int) -> EventEvidence:
        """Return the record of a message. Its `ending` is None if it is not handled yet."""
        record = self._records.get(seq) or EventEvidence()
        if record.ending is None and seq <= self._commits[-1].cursor:
            record.ending = self._ending_of(seq)
        record.is_seen = seq > self._commits[0].cursor or (self._has_first and record.ending != CallStatus.DONE)
        return record

    def _ending_of(self, seq: int) -> CallStatus:
        """Decide how a call without an outcome has ended, by the first commit that has handled its message."""
        at = next(at for at, commit in enumerate(self._commits) if seq <= commit.cursor)
        commit = self._commits[at]
        if commit.trail is None or seq <= (trail := trail_of(commit.trail)).after:
            return CallStatus.DONE
        if any(first <= seq <= last for first, last in trail.skipped):
            return CallStatus.SKIPPED
        if at:
            earlier = self._commits[at - 1].trail
            digest = 0 if earlier is None else trail_of(earlier).more_skipped
            is_skipped = trail.more_skipped not in (0, digest) and seq == commit.cursor
            return CallStatus.SKIPPED if is_skipped else CallStatus.SUCCEEDED
        is_listed = not trail.more_skipped or any(seq < last for _, last in trail.skipped)
        return CallStatus.SUCCEEDED if is_listed and trail.timers is not None else CallStatus.DONE

    def _note_trail(self, oldest: HandlerCommit) -> None:
        """Note the timers that fired before the oldest commit. Of a repeating schedule, only the occurrences are calls."""
        fired = (oldest.trail and trail_of(oldest.trail).timers) or ()
        names = {*(name for _, name, _ in fired), *oldest.timers}
        for at, (cursor, name, due_us) in enumerate(fired):
            if f"!{name}" not in names:
                key = Firing(name, due_us or -at - 1)  # A skipped timer has no time, and may be listed several times.
                self._records[key] = EventEvidence(CallStatus.SUCCEEDED if due_us else CallStatus.SKIPPED, cursor=cursor)

    def _note_unfinished(self, commit: HandlerCommit) -> None:
        key = unfinished_event(commit)
        if key is None:
            return
        record = self._timer_record(commit, key) if isinstance(key, Firing) else self._records.setdefault(key, EventEvidence())
        if commit.steps:
            record.work = StoredJournal(commit.steps, (commit.logs or NO_LOGS).entries, commit.call_seqs)
        if (parked := commit.parked) is not None and has_failed(parked):
            record.reason = parked.reason
            record.failures[parked.since_us] = parked.attempts

    def _note_finished(self, earlier: HandlerCommit, later: HandlerCommit) -> None:
        letters = [*_letters_in(later)] if later.sends != earlier.sends else []
        self._note_end(earlier, later)
        ended: dict[str, EventEvidence] = {}
        for name in {earlier.unfinished_timer, later.steps_timer, _last_skipped_timer(later)} & earlier.timers.keys():
            is_gone = later.cursor == earlier.cursor and later.timers.get(name) != earlier.timers[name]
            call = unpack_call(earlier.timer_body(name))
            ending = _timer_ending(earlier, later, name)
            if is_gone and call is not None and (call.kind != SCHEDULE or ending == CallStatus.CANCELLED):
                ended[name] = self._timer_record(earlier, Firing(name, earlier.timer_due_us(name)))
                ended[name].ending = ending
        for letter in letters:
            record = ended.get(letter.timer)
            if earlier.cursor < letter.seq == later.cursor:
                record = self._records[letter.seq] = self.of_message(letter.seq)
            # A method may send any text, so a letter counts only for an event that has not succeeded.
            if record is not None and record.ending != CallStatus.SUCCEEDED:
                record.ending = CallStatus.FAILED
                record.reason = letter.error
                record.failures[max(record.failures, default=0)] = letter.attempts

    def _note_end(self, earlier: HandlerCommit, later: HandlerCommit) -> None:
        """The commit that ends a call has the end of its journal, or else only the tokens of the signals that it has got."""
        record = self._records.get(unfinished_event(earlier) or 0)
        if record is not None and earlier.steps and later.journal_end and not later.steps:
            record.work = record.work._replace(entries=with_end(record.work.steps, record.work.entries, later.journal_end))
            return
        for signal in earlier.signals:
            if earlier.cursor < signal.seq <= later.cursor and signal.name != STOP and later.taken.get(signal.token) == "":
                record = self._records.setdefault(signal.seq, EventEvidence())
                record.work = record.work._replace(last_signals=[*record.work.last_signals, signal])

    def _timer_record(self, commit: HandlerCommit, key: Firing) -> EventEvidence:
        record = EventEvidence(is_seen=True, cursor=commit.cursor, body=commit.timer_body(key.timer))
        return self._records.setdefault(key, record)


def has_failed(parked: Parked) -> bool:
    return parked.attempts > 0


def unfinished_event(commit: HandlerCommit) -> EventKey | None:
    if timer := commit.unfinished_timer:
        return Firing(timer, commit.timer_due_us(timer)) if timer in commit.timers else None
    has_begun = commit.steps or commit.claim or (commit.parked is not None and has_failed(commit.parked))
    return commit.cursor + 1 if has_begun else None


def _last_skipped_timer(commit: HandlerCommit) -> str:
    _, name, due_us = ((commit.trail and trail_of(commit.trail).timers) or [(0, "", 0)])[-1]
    return "" if due_us else str(name)


def _timer_ending(earlier: HandlerCommit, later: HandlerCommit, name: str) -> CallStatus:
    has_begun = name in (earlier.unfinished_timer, later.steps_timer)
    if later.trail is not None and trail_of(later.trail).timers is not None:
        if _last_skipped_timer(later) != name:
            return CallStatus.SUCCEEDED
        return CallStatus.SKIPPED if has_begun else CallStatus.CANCELLED
    if earlier.needs_operator:
        return CallStatus.SKIPPED if has_begun else CallStatus.CANCELLED
    return CallStatus.DONE if earlier.parked is not None and later.state == earlier.state else CallStatus.SUCCEEDED


def _letters_in(commit: HandlerCommit) -> Iterator[DeadLetter]:
    """Yield the commit's sends that look like dead letters. A worker adds its letter after the other sends."""
    for *_, bodies in commit.sends:
        if bodies[-1].startswith(LETTER_START):
            with contextlib.suppress(UsageError):
                letter = DeadLetter.from_bytes(bodies[-1])
                if [*map(type, (letter.seq, letter.attempts, letter.timer, letter.error))] == [int, int, str, str]:
                    yield letter
