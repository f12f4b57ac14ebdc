"""Planted bugs for `FeaturesRun`: at least one for each kind of anomaly that ``features.checker`` reports."""

from typing import Any

from msgspec.structs import replace
from planting import Patch

from real_shells.features import FeaturesRun
from real_shells.finding import FINDING_BUGS
from real_shells.seeded_run import play
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.delivery import excerpts, pattern_pages
from trilogue.actors.protocol.format import watermarks
from trilogue.actors.protocol.format.records import ExpiryRule
from trilogue.actors.session import retention
from trilogue.actors.session.open_partition import LogTime
from trilogue.actors.session.reads import SessionSearch
from trilogue.actors.store import pattern_scan
from trilogue.client import Client
from trilogue.client.reading import page_steps
from trilogue.client.reading.pattern_source import PatternSource

SEEDS_MAX = 40


def _ends_early(self: Any, span: Any, stored: Any = PatternSource.stored) -> Any:
    return stored(self, span._replace(last=span.last - 5))


def _seeks_later(self: Any, sessions: Any, time_us: int, is_age: bool, seek: Any = SessionSearch._seek) -> Any:
    return seek(self, sessions, time_us + 1, is_age)


def _keeps_first_rules(self: Any, config: Any, change: Any = retention.Retention.change) -> None:
    if not self._policy.rules:
        change(self, config)


async def _sends_one_by_one(self: Client, session: str, bodies: list[bytes], headers: list[Any], **_: Any) -> list[Any]:
    return [await self.send(session, body, headers=own) for body, own in zip(bodies, headers, strict=True)]


class _KeepsOneLess(ExpiryRule):
    def __new__(cls, pattern: str, upto: int, kept: int = 0) -> Any:
        return ExpiryRule(pattern, upto, kept - (kept > 1))


def _one_early(self, lane, end, steps=page_steps.Stretch.steps):
    return steps(self._replace(places=[max(0, place - 1) for place in self.places]), lane, end)


def _with_column(decode=excerpts._decode_columns, **column):
    return lambda record: replace(decode(record), **column)


FEATURE_BUGS: dict[str, tuple[str, Patch]] = {
    "a cursor lies before its message": ("repeated", (page_steps.Stretch, "steps", _one_early)),
    "a store reports no gap": (
        "skipped",
        (pattern_scan, "gap_of", lambda _session, _first, messages, _available, _at: messages),
    ),
    "a pattern matches every session": ("foreign", (pattern_pages, "_compiled", lambda _: [])),
    "a read to the end omits the last frames": ("incomplete", (PatternSource, "stored", _ends_early)),
    "a store ignores edits": ("body", (PartitionIndex, "last_edited", lambda *_: 0)),
    "a store omits headers": ("headers", (excerpts, "_decode_columns", _with_column(header_sizes=None, headers=b""))),
    "a store omits times": ("time", (excerpts, "_decode_columns", _with_column(stored_at_us=1))),
    "retention ignores ages": ("deleted", (LogTime, "ago", lambda self, _: self.now_us())),
    "retention keeps one message too few": ("deleted", (retention, "ExpiryRule", _KeepsOneLess)),
    "a writer ignores new rules": ("deleted", (retention.Retention, "change", _keeps_first_rules)),
    "retention does nothing": ("kept", (retention.Retention, "keeps_all", True)),
    "new rules replace the old watermarks": ("returned", (watermarks, "_supersedes", lambda *_: True)),
    "a search starts too late": ("since", (SessionSearch, "_seek", _seeks_later)),
    "a listing shows deleted sessions": ("listing", FINDING_BUGS["a listing shows deleted sessions"]),
    "a batch is sent as single messages": ("partial", (Client, "send_batch", _sends_one_by_one)),
    "a repeated key is stored again": ("seqs", (Client, "send", lambda self, session, body, **_: self.post(session, body))),
}
"""Each bug with the kind of anomaly that it must cause."""


def seeds_to_detect(bug: str) -> int:
    """Plant the bug and try seeded runs. Return the number of runs until its kind of anomaly appears, or 0 if it does not."""
    kind, patch = FEATURE_BUGS[bug]
    for seed in range(SEEDS_MAX):
        if any(one.startswith(f"{kind}:") for one in play(seed, patches=[patch], kind=FeaturesRun).anomalies):
            return seed + 1
    return 0
