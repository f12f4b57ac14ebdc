"""A seeded run in which even one timer or step is kept in a record log, with chunks and snapshots of a few bytes."""

from collections import Counter
from contextlib import ExitStack
from unittest.mock import patch

import msgpack

from handled.seeded_run import GROUP, HandlerRun
from trilogue.actors.protocol.format.records import TRIM
from trilogue.client.commits import chunked_log, record_logs
from trilogue.durable.handlers import timer_table
from trilogue.durable.replay import recorder

STORED_LOGS = {"timers": 2, "journal": 4}
"""The field of a stored commit that has each log's manifest."""


class LoggedRun(HandlerRun):
    """Also checks that the chunks of ended logs are trimmed."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        if not self._is_calm:
            self._doings += [b"timer", b"steps"]

    def play(self) -> list[str]:
        with ExitStack() as stack:
            for module, name, values in (
                (timer_table, "INLINE_TIMERS_BYTES_MAX", (0, 0, 40)),
                (record_logs, "TAIL_BYTES_MAX", (0, 40)),
                (chunked_log, "CHUNK_BYTES_MAX", (24, 1000)),
                (chunked_log, "SLACK_BYTES", (0, 1000)),
                (recorder, "INLINE_ENTRIES_MAX", (0, 1)),
            ):
                stack.enter_context(patch.object(module, name, self.dice.choice(values)))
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
