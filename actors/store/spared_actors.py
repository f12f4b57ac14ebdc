"""Finds the actors that retention must spare, because it would delete calls that have yet to run.

- An actor is *spared* while it has a commit, and an expired call after the one that has begun. That one has its own copy.
- An EXPIRY record spares it by a leading rule for its name, which repeats the watermark that last applied to it.
- Only the actors that were spared before, and those in the newly expired frames, are looked at.
"""

import glob
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.partition import PartitionIndex, ReadRecord
from trilogue.actors.protocol.format.handler_sessions import last_begun_in
from trilogue.actors.protocol.format.records import ExpiryRule
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, sparing_rules
from trilogue.actors.protocol.globs import literal_parts, matches
from trilogue.actors.store.searches import sessions_in


class SparedActors:
    def __init__(self, index: PartitionIndex, read: ReadRecord, rules: Sequence[ExpiryRule]) -> None:
        self._index = index
        self._rules = rules
        self._calls = CallKeys(index, read)
        self._seen: set[str] = set()

    def page(
        self, above: int, frames_among: Callable[[range], Iterable[tuple[int, bytes]]], may_continue: Callable[[int], bool]
    ) -> tuple[list[ExpiryRule], int]:
        """Return the rules for the actors in the frames after `above`, and the next `above` or 0."""
        if not self._calls.has_classes:
            return [], 0
        known = self._index.watermarks
        earlier = () if above else (literal_parts(one.pattern)[0] for rules in known.expiries for one in sparing_rules(rules))
        found = [*self._sparing(earlier)]
        for frames in NO_WATERMARKS.raised(self._rules).frames_since(known.without_spared()):
            for at, frame in frames_among(range(max(frames.start, above + 1, known.floor + 1), frames.stop)):
                found += self._sparing(sessions_in(frame))
                if not may_continue(len(found)):
                    return found, at
        return found, 0

    def _sparing(self, sessions: Iterable[str]) -> Iterator[ExpiryRule]:
        index = self._index
        for session in sessions:
            if session in self._seen:
                continue
            self._seen.add(session)
            if commit := self._calls.newest_commit(session):
                rule = next(one for one in self._rules if matches(session, one.pattern))
                last_expired = index.head_at(session, rule.upto) - rule.kept
                if last_expired > max(last_begun_in(commit), index.first_available(session) - 1):
                    applied = max(index.watermarks.rules_of(session), key=attrgetter("upto"), default=ExpiryRule("", 0))
                    yield applied._replace(pattern=glob.escape(session))
