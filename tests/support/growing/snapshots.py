"""Lets a test act while a worker is in the middle of a snapshot."""

from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakSet

from trilogue.commits import state_log
from trilogue.durable.workers.partition import session_io


def watching_snapshots(on_chunk: Callable[[int, int], None]) -> list[tuple[Any, str, Any]]:
    """Return patches that call `on_chunk(partition, count)` whenever a snapshot has taken a chunk to write, and `count` in all.

    At that moment the snapshot's commit is not written yet.
    """
    snapshot, write_chunks, snapshots = state_log.snapshot, session_io.write_chunks, WeakSet()

    def noted(*arguments: Any) -> state_log.StateWrite:
        write = snapshot(*arguments)
        snapshots.update(write.appends.values())
        return write

    def watched(chunks: Iterator[bytes], partition: int) -> Iterator[bytes]:
        for count, chunk in enumerate(chunks, 1):
            yield chunk
            on_chunk(partition, count)

    def write(access: Any, names: Any, session: str, number: int, appends: Any, attempts: Any) -> Any:
        for append in appends.values():
            if append in snapshots:
                append.chunks = watched(append.chunks, names.partition)
        return write_chunks(access, names, session, number, appends, attempts)

    return [(state_log, "snapshot", noted), (session_io, "write_chunks", write)]
