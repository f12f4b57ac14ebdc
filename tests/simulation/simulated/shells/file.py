"""A simulated outbox file, which holds the same data as ``client.outbox.sqlite_file`` without SQLite.

It survives the client's process. A commit is applied atomically, some time after it starts.
"""

from trilogue.client.outbox.durable import OutboxCommit, OutboxContents, SavedBatch, SavedStreams


class OutboxFile:
    """An outbox file. `cursors` holds each session's read position, which readers keep in the same file."""

    def __init__(self) -> None:
        self.streams = SavedStreams()
        self.batches: dict[int, SavedBatch] = {}
        self.cursors: dict[str, int] = {}

    def load(self) -> OutboxContents:
        return OutboxContents(self.streams, dict(sorted(self.batches.items())))

    def apply(self, commit: OutboxCommit) -> None:
        """Make a commit durable."""
        self.batches = {number: one for number, one in self.batches.items() if number not in commit.delete} | commit.batches
        self.streams = commit.streams or self.streams
