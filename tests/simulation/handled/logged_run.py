"""A seeded run in which even one timer or step is kept in a record log, with chunks and snapshots of a few bytes."""

from collections import Counter

import msgpack

from handled.seeded_run import GROUP, HandlerRun
from trilogue.actors.protocol.format.records import TRIM
from trilogue.actors.protocol.limits import tuned

STORED_LOGS = {"timers": 2, "journal": 4}
"""The field of a stored commit that has each log's manifest."""


class LoggedRun(HandlerRun):
    """Also checks that the chunks of ended logs are trimmed."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        if not self._is_calm:
            self._doings += [b"timer", b"steps"]

    def play(self) -> list[str]:
        choice = self.dice.choice
        self.world.limits = tuned(
            self.world.limits,
            inline_timers_bytes_max=choice((0, 0, 40)),
            log_tail_bytes_max=choice((0, 40)),
            chunk_bytes_max=choice((24, 1000)),
            log_slack_bytes=choice((0, 1000)),
            journal_inline_entries_max=choice((0, 1)),
        )
        return super().play()

    def _judge(self) -> list[str]:
        found, messages, trimmed = super()._judge(), self._messages(), Counter[str]()
        for record in (record for one in self.world.partitions for frame in one.records for record in frame):
            if record[0] == TRIM:
                trimmed |= {record[1].rpartition("~")[0]: record[2]}
        for session in dict.fromkeys(self.sessions):
            for commit in messages.get(self._names_of(session).commits(session), ()):
                fields = msgpack.unpackb(commit.body, strict_map_key=False)
                for kind, at in STORED_LOGS.items():
                    if (stored := fields[at].get(0)) is not None:
                        ranges, *_ = msgpack.unpackb((stored[1] if kind == "timers" else stored)[2:])
                        self.world.covered[f"chunks of {kind}"] += len(ranges)
                        if any(last >= trimmed[f"$trilogue/states/{GROUP}:{kind}/{session}"] for _, last in ranges):
                            found.append(f"chunks: {ranges} of the {kind} of {session} are not trimmed")
        return found


def play_logged(seed: int) -> tuple[list[str], Counter[str]]:
    """Run one seed, and return its anomalies and event counts."""
    run = LoggedRun(seed)
    return run.play(), run.world.covered
