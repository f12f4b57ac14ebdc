"""The outbox with a file: decides what goes into each commit. Pure. ``sqlite_file`` executes the commits, one at a time.

A commit seals the open rows, and saves them as one *batch*, which covers a range of numbers. They are submitted only after it
has returned, so no number is used for two bodies after a crash. Messages that are enqueued meanwhile go into the next commit,
and there is no timer.

The file changes in one way only: a batch is *rewritten* with those of its messages that are still pending, or deleted if there
are none. If the batch 1 to 100 has been settled up to 60, and 70 is cancelled, the next commit writes 61 to 100 in its place,
with 70 marked as given up. Until then, the next process would submit settled messages again, which is harmless.

A commit that finds the disk full is retried, and its messages wait. From the fourth failure on, all messages that are not in
the file are refused. After any other failure, nothing more is written or accepted, but the saved messages are still sent.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, compress, groupby, repeat
from operator import add, attrgetter
from typing import Final, NamedTuple

from msgspec import Struct

from trilogue.actors.protocol.errors import ClientClosed, OutboxDiskFull, OutboxUnusable, TrilogueError, counted
from trilogue.actors.protocol.limits import OUTBOX_DELETABLE_MAX, OUTBOX_DISK_TRIES, Limits
from trilogue.client.outbox import parcels
from trilogue.client.outbox.outbox import GIVEN_UP_BEFORE, OnDurable, Outbox
from trilogue.client.outbox.parcels import SIZE, TICKET, WIDTH, Attachment, Parcel, Stream, fitting, joined
from trilogue.wire.batches import Batch

PIGGYBACK_FLOWS_MAX: Final = 64
"""With more partitions, the `SavedStreams` that each deletion writes would slow down a small commit."""

type CursorRow = tuple[str, str, int]  # name, session, the last confirmed seq


class SavedBatch(Struct, array_like=True):
    """A batch in the file. In place of its origin, each message has the secret of its stream."""

    messages: Batch
    given_up: list[int]  # Numbers.
    former: dict[int, tuple[str, int]]  # As in `Outbox.former`, for the messages without a secret.


class SavedStreams(Struct, array_like=True):
    """The streams that get new messages: for each role, the secret and the values of `Stream.acked`."""

    last_n: int = 0  # A batch may have higher numbers.
    roles: dict[int, tuple[str, list[tuple[int, str]]]] = {}


class AttachmentRow(NamedTuple):
    """The `Attachment` of the message `n`."""

    n: int
    group: str
    parts: Sequence[bytes]


class OutboxCommit(NamedTuple):
    """One transaction on the outbox file. None stands for no change."""

    batches: dict[int, SavedBatch]  # New or rewritten, by id.
    delete: Sequence[int] = ()  # Ids.
    streams: SavedStreams | None = None
    cursors: Sequence[CursorRow] = ()  # A cursor never moves backwards.
    attachments: Sequence[AttachmentRow] = ()
    detach: Sequence[int] = ()  # The numbers whose attachments are deleted.
    system: str | None = None


class OutboxContents(NamedTuple):
    """The contents of an outbox file at the time it was opened."""

    streams: SavedStreams
    batches: dict[int, SavedBatch]  # By ascending id.
    attachments: Sequence[AttachmentRow] = ()
    system: str = ""
    log_is_lost: bool = False  # True if the WAL file was lost, so the last commits may be missing.


class FileBatch:
    """What the outbox knows of a batch. Its id is the first number that it has ever had."""

    __slots__ = ("attached", "id", "kept", "last_n", "messages", "pending", "size_bytes")

    def __init__(self, first_n: int, last_n: int, messages: int) -> None:
        self.id = first_n
        self.last_n = last_n
        self.messages = self.pending = messages
        self.size_bytes = 0
        self.attached: set[int] = set()  # The numbers that have, or had, an attachment in the file.
        self.kept: list[tuple[Stream, parcels.SealedRows]] = []  # Failed messages that stay for the next process.


class _Changes:
    """What a commit has to write, and who waits for that."""

    def __init__(self) -> None:
        self.batches: dict[FileBatch, None] = {}
        self.cursors: dict[tuple[str, str], int] = {}
        self.has_streams = self.has_system = False
        self.moved_n: int | None = None  # The lowest number that has changed its stream.
        self.confirmers: list[OnDurable] = []
        self.givers_up: list[tuple[int, OnDurable]] = []  # Each with the lowest of its numbers.

    def __bool__(self) -> bool:
        return bool(self.batches or self.cursors or self.has_streams or self.has_system)

    def add(self, later: _Changes) -> _Changes:
        self.batches |= later.batches
        self.cursors |= {name: max(seq, self.cursors.get(name, 0)) for name, seq in later.cursors.items()}
        self.has_streams |= later.has_streams
        self.has_system |= later.has_system
        self.moved_n = min(filter(None, (self.moved_n, later.moved_n)), default=None)
        self.confirmers += later.confirmers
        self.givers_up += later.givers_up
        return self


class FileOutbox(Outbox):
    """An outbox that is backed by a file. `start` begins a commit, and `tidy_soon` schedules a call of `tidy`."""

    durable = True

    def __init__(
        self,
        limits: Limits,
        fresh_id: Callable[[], str],
        wake: Callable[[], object],
        start: Callable[[OutboxCommit], object],
        tidy_soon: Callable[[], object],
        sender: str | None = None,
    ) -> None:
        super().__init__(limits, fresh_id, wake, sender)
        self.path = ""
        self.system = ""  # What the file records about its system (``connection.outbox_system``).
        self.failed: TrilogueError | None = None  # Set after a disk failure; nothing more is written.
        self.disk_tries = 0  # How many times in a row a commit has found the disk full.
        self.sendable_n = 0
        self._start = start
        self._tidy_soon = tidy_soon
        self._batches: list[FileBatch] = []  # By id.
        self._deletable: list[FileBatch] = []
        self._partly_settled: dict[FileBatch, bool] = {}  # The value is whether `prune` has already seen the batch.
        self._changes = _Changes()
        self._in_flight: _Changes | None = None
        self._awaits_space = False  # True while a commit that found the disk full waits for its retry.
        self._saved_n = 0
        self._sealed_ticket = self._saved_ticket = 0
        self._savers: deque[tuple[int, OnDurable]] = deque()  # Each with the last ticket that it waits for.

    # ------------------------------------------------------------------ opening

    def restore(self, path: str, stored: OutboxContents) -> None:
        """Restore the state that a previous process saved."""
        self.path = path
        self.system = stored.system
        self.last_n = stored.streams.last_n
        for role, (secret, acked) in stored.streams.roles.items():
            self.streams[role] = Stream(secret, is_inherited=True)
            self.streams[role].acked = dict(enumerate(acked))
        streams = {stream.secret: stream for stream in self.streams.values()}
        attachments = {row.n: Attachment(row.group, row.parts) for row in stored.attachments}
        for first_n, saved in stored.batches.items():
            columns = self._restored(saved.messages)
            self._batches.append(batch := FileBatch(first_n, columns.ns[-1], len(columns.ns)))
            self.last_n = max(self.last_n, batch.last_n)
            self.former |= saved.former
            batch.attached = attachments.keys() & columns.ns if attachments else set()
            self.refusals |= {columns.tickets[bisect_left(columns.ns, n)]: GIVEN_UP_BEFORE for n in saved.given_up}
            self.attachments |= {columns.tickets[bisect_left(columns.ns, n)]: attachments[n] for n in batch.attached}
            start = 0
            for secret, rows in groupby(saved.messages.listed(saved.messages.origins)):
                stop = start + len([*rows])
                stream = streams.get(secret) or streams.setdefault(secret, Stream(secret, is_inherited=True))
                self._unrouted.add(stream, Parcel(columns.part(start, stop)))
                start = stop
        self.sendable_n = self._saved_n = self.last_n
        self._sealed_ticket = self._saved_ticket = self.last_ticket
        if stored.log_is_lost:
            text = f"the outbox {self.path} was not closed, and its log ({self.path}-wal) is gone"
            lost = OutboxUnusable(f"{text}: messages that the previous process had accepted may be lost; this client continues")
            self.failures.add("the outbox file", lost)
            self.streams = {}  # The lost commits may have used their next numbers.
            self._changes.has_streams = True

    def _restored(self, batch: Batch) -> parcels.SealedRows:
        """Count the messages of a saved batch, and give them tickets."""
        rows = len(batch)
        keys, headers = batch.keys or [None] * rows, batch.headers or [b""] * rows
        sizes = [*map(add, map(len, batch.bodies), map(len, headers))]
        if batch.keys:
            sizes = [size + len((key or "").encode()) for size, key in zip(sizes, keys, strict=True)]
        tickets = [*range(self.last_ticket + 1, self.last_ticket + 1 + rows)]
        self.last_ticket += rows
        self.messages += rows
        self.bytes += sum(sizes) + parcels.MESSAGE_OVERHEAD_BYTES * rows
        names = batch.listed(batch.sessions), batch.listed(batch.senders)
        times, ns = batch.listed(batch.sent_at_us), [*batch.numbers(batch.ns)]
        return parcels.SealedRows(tickets, *names, times, batch.bodies, keys, headers, sizes, [None] * rows, ns)

    def belong_to(self, system: str, *, is_moving: bool) -> None:
        """Record the file's system. A move keeps the numbers of the stored messages, but not those of skips and repeats."""
        self.system = system
        self._changes.has_system = True
        if is_moving:
            self._changes.has_streams = True
            for stream in self.streams.values():
                stream.acked.clear()
        self.save()

    # ------------------------------------------------------------------ commits

    def save(self) -> None:
        """Begin a commit if there is anything to write. If a commit is in flight, its completion begins the next one."""
        self._is_woken = False
        if self._may_begin and (self._changes or self._sealed_ticket < self.last_ticket):
            self._begin()

    def tidy(self, *, is_closing: bool = False) -> None:
        """Delete the settled batches, and before closing also the settled messages of the others."""
        self._changes.batches |= dict.fromkeys([*self._deletable, *(self._partly_settled if is_closing else ())])
        self.save()

    def prune(self) -> bool:
        """Rewrite the batches that the previous call has found partly settled too. Return whether the file has any batch.

        Call this some time after each commit, and then regularly for as long as it returns True.
        """
        self._changes.batches |= {batch: None for batch, is_seen in self._partly_settled.items() if is_seen}
        self._partly_settled = dict.fromkeys(self._partly_settled, True)
        self.save()
        return bool(self._batches)

    @property
    def _may_begin(self) -> bool:
        return self._in_flight is None and self.failed is None and not self._awaits_space

    @property
    def idle(self) -> bool:
        """Whether no commit is in flight or due, so that the file can be closed."""
        is_due = self._changes or self._deletable or self._partly_settled or self._saved_ticket < self.last_ticket
        return self._in_flight is None and (self.failed is not None or not is_due)

    def _begin(self) -> None:
        if self._saved_n == self.last_n and self._sealed_ticket < self.last_ticket:
            self._seal()
        changes = self._in_flight = self._changes
        self._changes = _Changes()
        if (
            len(self.flows) <= PIGGYBACK_FLOWS_MAX
            or sum(batch.messages for batch in self._deletable) >= OUTBOX_DELETABLE_MAX
            or sum(batch.size_bytes for batch in self._deletable) >= self.limits.outbox_commit_bytes_max
        ):
            changes.batches |= dict.fromkeys(self._deletable)
        self._deletable = [batch for batch in self._deletable if batch not in changes.batches]
        batches: dict[int, SavedBatch] = {}
        delete: list[int] = []
        detach: list[int] = []
        attachments: list[AttachmentRow] = []
        for batch in changes.batches:
            self._partly_settled.pop(batch, None)
            changes.has_streams |= batch.id <= self._saved_n
            if not batch.pending and not batch.kept:
                at = bisect_left(self._batches, batch.id, key=_id_of)
                if self._batches[at : at + 1] == [batch]:  # Unless this repeats a commit that found the disk full.
                    del self._batches[at]
                delete.append(batch.id)
                detach += batch.attached
                continue
            batches[batch.id], columns = self._contents_of(batch)
            detach += batch.attached.difference(columns.ns) if batch.attached else ()
            if self.attachments and batch.id > self._saved_n:
                for n, one in zip(columns.ns, map(self.attachments.get, columns.tickets), strict=True):
                    if one is not None:
                        batch.attached.add(n)
                        attachments.append(AttachmentRow(n, one.group, one.parts))
        roles = {role: (one.secret, [*one.acked.values()]) for role, one in self.streams.items() if changes.has_streams}
        streams = SavedStreams(self.last_n, roles) if changes.has_streams else None
        cursors = [(*name, seq) for name, seq in changes.cursors.items()]
        self._start(
            OutboxCommit(batches, delete, streams, cursors, attachments, detach, self.system if changes.has_system else None)
        )

    def _seal(self) -> None:
        """Make the oldest open rows a new batch of about `outbox_commit_bytes_max`."""
        flows = [flow for flow in self.all_flows if flow.fields]
        bytes_max = self.limits.outbox_commit_bytes_max
        self._sealed_ticket = self.last_ticket
        sizes = [*chain.from_iterable(flow.fields[SIZE::WIDTH] for flow in flows)] if self.bytes > bytes_max else []
        if sum(sizes) + parcels.MESSAGE_OVERHEAD_BYTES * len(sizes) > bytes_max:
            tickets = [*chain.from_iterable(flow.fields[TICKET::WIDTH] for flow in flows)]
            order = sorted(range(len(tickets)), key=tickets.__getitem__)
            self._sealed_ticket = tickets[
                order[fitting(map(sizes.__getitem__, order), bytes_max, parcels.MESSAGE_OVERHEAD_BYTES) - 1]
            ]
        first_n, streams = self.last_n + 1, len(self.streams)
        for flow in flows:
            flow.seal(self._sealed_ticket)
        self._changes.has_streams |= len(self.streams) > streams
        if first_n <= self.last_n:
            self._batches.append(batch := FileBatch(first_n, self.last_n, self.last_n + 1 - first_n))
            self._changes.batches[batch] = None

    def _contents_of(self, batch: FileBatch) -> tuple[SavedBatch, parcels.SealedRows]:
        parts = [*batch.kept]
        for flow in self.all_flows:
            for stream, parcel in flow.parcels if flow.sealed_messages else ():
                if parcel.columns.ns[-1] >= batch.id and parcel.columns.ns[0] <= batch.last_n:
                    parts.append((stream, parcel.columns.numbered(batch.id, batch.last_n)))
        parts = sorted((part for part in parts if part[1].ns), key=lambda part: part[1].ns[0])
        columns = joined([columns for _, columns in parts])
        secrets: str | list[str] = parts[0][0].secret
        if len(parts) > 1:
            secrets = [*chain.from_iterable(repeat(stream.secret, len(own.ns)) for stream, own in parts)]
            if [*columns.ns] != sorted(columns.ns):
                order = sorted(range(len(secrets)), key=columns.ns.__getitem__)
                columns, secrets = columns.take(order), [*map(secrets.__getitem__, order)]
        batch.size_bytes = sum(columns.sizes)
        given_up = [*compress(columns.ns, map(self.refusals.__contains__, columns.tickets))] if self.refusals else []
        former = {n: self.former[n] for stream, own in parts if not stream.secret for n in own.ns}
        return SavedBatch(columns.batch(secrets), given_up, former), columns

    def committed(self, error: TrilogueError | None) -> None:
        """Handle the commit's result. After `OutboxDiskFull`, the caller must `retry` later."""
        changes, self._in_flight = self._in_flight, None
        assert changes is not None
        self._set_trouble(str(error) if error is not None else "")
        if error is not None:
            self._changes = changes.add(self._changes)
            if isinstance(error, OutboxDiskFull):
                self._wait_for_space()
            else:
                self.failed = error
                self.refusal = self.refusal or error
                self.forget_names()
                self._refuse_unsaved(error)
                self._notify_givers_up(self._changes, 0, error)
            return
        self.disk_tries = 0
        self._saved_n, self._saved_ticket = self.last_n, self._sealed_ticket
        self.sendable_n = self.last_n if self._changes.moved_n is None else self._changes.moved_n - 1
        while self._savers and self._savers[0][0] <= self._saved_ticket:
            self._savers.popleft()[1](None)
        for notify in changes.confirmers:
            notify(None)
        self._notify_givers_up(changes, 0, None)
        self.save()

    def when_saved(self, notify: OnDurable) -> None:
        """Call `notify` once all messages enqueued so far are in the file, or with the error that prevents this."""
        if self.failed is not None or self._saved_ticket == self.last_ticket:
            notify(self.failed)
        else:
            self._savers.append((self.last_ticket, notify))

    def confirm(self, name: str, session: str, seq: int, notify: OnDurable) -> None:
        """Advance the named reader's cursor to `seq`, and call `notify` when that is durable."""
        if self.failed is not None:
            notify(self.failed)
            return
        self.advance_cursor(name, session, seq)
        self._changes.confirmers.append(notify)
        self.save()

    def advance_cursor(self, name: str, session: str, seq: int) -> None:
        """Advance the named cursor to `seq` with the next commit, without starting one."""
        cursors = self._changes.cursors
        cursors[name, session] = max(seq, cursors.get((name, session), 0))

    # ------------------------------------------------------------------ a full or broken disk

    def _wait_for_space(self) -> None:
        self.disk_tries += 1
        self._awaits_space = True
        self._changes.has_streams = True  # Only a write shows whether there is space.
        self._notify_givers_up(self._changes, self._saved_n, None)
        if self.disk_tries >= OUTBOX_DISK_TRIES:
            self._refuse_for_full_disk()

    def retry(self) -> None:
        """Retry the commit that found the disk full."""
        self._awaits_space = False
        self.save()

    def give_up_disk(self) -> int:
        """Refuse all unsaved messages because the client is closing on a full disk, and return their count."""
        refused = self._refuse_for_full_disk()
        self.failed = OutboxDiskFull(self.trouble)
        return refused

    def _refuse_for_full_disk(self) -> int:
        return self._refuse_unsaved(
            OutboxDiskFull(f"{self.trouble}; unsaved messages are not stored: send them again afterwards")
        )

    def _refuse_unsaved(self, error: TrilogueError) -> int:
        """Fail the messages that are not in the file, and all who wait for a commit. Cursors are still written if possible."""
        unsaved: list[parcels.PendingMessage] = []
        for flow in self.all_flows:
            open_rows, parts = flow.drop_after(self._saved_n)
            unsaved += [*open_rows, *(message for _, columns in parts for message in columns.messages())]
        self.refuse(sorted(unsaved), error)
        self._sealed_ticket, self._saved_n = self.last_ticket, self.last_n
        waiters = [*(notify for _, notify in self._savers), *self._changes.confirmers]
        self._savers.clear()
        self._changes.confirmers = []
        for notify in waiters:
            notify(error)
        return len(unsaved)

    def _notify_givers_up(self, changes: _Changes, above_n: int, error: TrilogueError | None) -> None:
        """Notify those whose messages all have numbers above this one.

        On a full disk, an unsaved message need not wait for space: any commit that saves it also marks it as given up.
        """
        due = [notify for n, notify in changes.givers_up if n > above_n]
        changes.givers_up = [one for one in changes.givers_up if one[0] <= above_n]
        for notify in due:
            notify(error)

    def _set_trouble(self, trouble: str) -> None:
        if trouble != self.trouble:
            self.trouble = trouble
            self.on_trouble()

    # ------------------------------------------------------------------ the hooks of `Outbox`

    def _batches_of(self, ns: Sequence[int]) -> Iterator[tuple[FileBatch, int]]:
        """Yield the batches that have these ascending numbers, each with how many of them it has."""
        start = 0
        while start < len(ns):
            batch = self._batches[bisect_right(self._batches, ns[start], key=_id_of) - 1]
            stop = bisect_right(ns, batch.last_n, start)
            yield batch, stop - start
            start = stop

    def settled(self, ns: Sequence[int]) -> None:
        for batch, messages in self._batches_of(ns):
            batch.pending -= messages
            if batch.pending or batch.kept:
                self._partly_settled.setdefault(batch, False)
            else:
                self._partly_settled.pop(batch, None)
                self._deletable.append(batch)
                self._tidy_soon()

    def changed(self, ns: Sequence[int]) -> None:
        self._changes.batches |= {batch: None for batch, _ in self._batches_of(ns)}
        self._changes.moved_n = min(self._changes.moved_n or ns[0], ns[0])
        self.sendable_n = min(self.sendable_n, ns[0] - 1)
        self.wake()

    def keep(self, stream: Stream, columns: parcels.SealedRows) -> None:
        columns = columns.where(ticket not in self.refusals for ticket in columns.tickets)
        for batch, _ in self._batches_of(columns.ns):
            batch.kept.append((stream, columns.numbered(batch.id, batch.last_n)))

    def end_stream(self, stream: Stream) -> None:
        self._changes.has_streams |= stream in self.streams.values()
        super().end_stream(stream)

    def give_up(self, ns: Collection[int], notify: OnDurable) -> None:
        if self.failed is not None:
            notify(self.failed)
            return
        self._changes.batches |= {batch: None for batch, _ in self._batches_of(sorted(ns))}
        self._changes.givers_up.append((min(ns), notify))
        if self._awaits_space:
            self._notify_givers_up(self._changes, self._saved_n, None)
        self.save()

    def left_behind(self, messages: int) -> TrilogueError:
        kept = f"{self.path} keeps {counted(messages, 'message')} for the next client to send"
        return ClientClosed(f"the client was closed; {kept}")


_id_of: Final = attrgetter("id")
