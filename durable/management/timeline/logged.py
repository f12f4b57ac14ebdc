"""Reads the timers and the steps that an actor's commits keep in record logs (``commits.chunked_log``)."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.commit_io.chunk_io import journal_of, read_log
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.chunked_log import ChunkManifest, RecordReader, index_of, manifest_of, with_index, with_records
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit


async def with_logs(
    access: PartitionAccess, names: GroupSessionNames, session: str, commits: Sequence[HandlerCommit]
) -> list[HandlerCommit]:
    """Return the last of these consecutive commits, as far back as their timers are still stored.

    An event's last commit with steps gets the entries of its journal, unless they have been trimmed.
    """
    found: list[HandlerCommit] = []
    for first_seq, group in groupby(commits, lambda commit: _timer_log_of(commit).first_seq):
        some = [*group]
        if not first_seq:
            found += some
        elif reader := await read_log(access, names, session, LogKind.TIMERS, (some[-1].logs or NO_LOGS).timers):
            found += _with_timers(some, reader)
        else:
            found = []
    for at, commit in enumerate(found):
        is_last = at + 1 == len(found) or _event_of(found[at + 1]) != _event_of(commit)
        if is_last and (entries := await journal_of(access, names, session, commit)):
            found[at] = with_records(commit, LogKind.JOURNAL, entries)
    return found


def _event_of(commit: HandlerCommit) -> tuple[bool, int, str]:
    return bool(commit.steps), commit.cursor, commit.steps_timer


def _timer_log_of(commit: HandlerCommit) -> ChunkManifest:
    return manifest_of((commit.logs or NO_LOGS).timers)


def _with_timers(commits: Sequence[HandlerCommit], reader: RecordReader) -> list[HandlerCommit]:
    """Each of these commits has a prefix of the log that `reader` has read."""
    found, index, applied = [], None, 0
    for commit in commits:
        count = bisect_right(reader.ends, _timer_log_of(commit).cost_bytes)
        index, applied = index_of(reader.records[applied:count], index), count
        found.append(with_index(commit, index))
    return found
