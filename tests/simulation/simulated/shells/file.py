"""A simulated outbox file, which holds the same data as ``client.outbox.sqlite_file`` without SQLite.

It survives the client's process. A commit is applied atomically, some time after it starts.
"""

from trilogue.client.outbox.durable import NumberRow, OutboxCommit, OutboxContents, QueueRow, StoredRun


class OutboxFile:
    """An outbox file. `cursors` holds each session's read position, which readers keep in the same file."""

    def __init__(self, outbox_id: str) -> None:
        self.outbox_id = outbox_id
        self.queues: dict[tuple[str, str, str], QueueRow] = {}
        self.batches: dict[int, list[StoredRun]] = {}
        self.given_up: set[NumberRow] = set()
        self.cursors: dict[str, int] = {}

    def load(self) -> OutboxContents:
        """Return the file's contents."""
        batches = [
            (number, [[*run[:4], list(run[4]), list(run[5]), *map(list, run[6:])] for run in runs])
            for number, runs in self.batches.items()
        ]
        return OutboxContents(self.outbox_id, list(self.queues.values()), batches, tuple(sorted(self.given_up)))

    def apply(self, commit: OutboxCommit) -> None:
        """Make a commit durable."""
        if commit.batch_id:
            self.batches[commit.batch_id] = commit.runs
        for row in commit.queues:
            self.queues[row[:3]] = row
        for number in commit.delete:
            self.batches.pop(number, None)
        self.given_up |= set(commit.given_up)
        for *queue, below in commit.settled:
            self.given_up -= {row for row in self.given_up if list(row[:3]) == queue and row[3] < below}
        if commit.forget_retired:
            self.queues = {key: row for key, row in self.queues.items() if not row[4]}
        if commit.outbox_id is not None:
            self.outbox_id = commit.outbox_id
