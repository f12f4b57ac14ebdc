"""The durable outbox: decides which messages go into which commit, and when they can be deleted from the file. Pure.

``sqlite_file`` executes each commit that is passed to `start`, and then calls `committed`. Messages that are committed together
form a *batch*. A message is *settled* once it has an outcome. Rules:

1. A message is submitted only after its commit has returned, so a number is never reused for another body after a crash (G5).
2. One commit is in flight at a time. Messages that are enqueued meanwhile go into the next commit. There is no timer.
3. A batch is deleted once all its messages are settled. The same or an earlier transaction records the first unsettled number
   of each numbering in the batch. Deletes are added to the next commit. If there is nothing to save, they get their own commit
   after a short delay.
4. When a message is given up, its number is recorded in the commit that saves the message, or in a later commit. Only then does
   its waiter get the error.
5. When a sender is renumbered, a single commit saves all messages of that session again and retires the old numbering. If a
   file has a number twice, the later place counts.
6. A commit that finds the disk full is retried until there is space, and its messages wait. From the fourth failure on, all
   messages that are not in the file are refused. They are stored nowhere, so their numbers can be reused (G8).
7. A reader's cursor never moves backwards: the higher of two confirmations is written.
8. `prune` runs periodically. If it finds a batch partly settled twice in a row, the batch is rewritten without its settled
   messages.
9. A session's messages are in the file in the order of its queue, so the next process sends them in that order.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress, count, pairwise, repeat
from operator import is_not
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import ClientClosed, OutboxDiskFull, OutboxUnusable, TrilogueError, counted
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.limits import OUTBOX_DELETABLE_MAX, OUTBOX_DISK_TRIES, Limits
from trilogue.client.outbox.outbox import OnDurable, Outbox
from trilogue.client.outbox.session_queue import (
    BODY,
    GIVEN_UP_BEFORE,
    HEADERS,
    KEY,
    MESSAGE_OVERHEAD_BYTES,
    NUMBERING,
    SENT_AT,
    SIZE,
    TICKET,
    WIDTH,
    Attachment,
    N,
    Numbering,
    SessionQueue,
    fit,
    messages_in,
)

PIGGYBACK_NUMBERINGS_MAX = 64

type QueueRow = tuple[str, str, str, int, int]  # session, sender, outbox_id, next_n, retired
type NumberRow = tuple[str, str, str, int]  # session, sender, outbox_id, n
type CursorRow = tuple[str, str, int]  # name, session, the last confirmed seq
type StoredRun = list[Any]
"""[session, sender, outbox_id, first_n, [sent_at_us …], [body …]], followed by [key or None …] if any message has a key or
headers, and then by [packed headers …] if any has headers."""


class AttachmentRow(NamedTuple):
    """The `Attachment` of one message in the file."""

    session: str
    sender: str
    outbox_id: str
    n: int
    group: str
    parts: Sequence[bytes]


class OutboxCommit(NamedTuple):
    """One transaction on the outbox file."""

    batch_id: int  # The id under which `runs` is stored, or 0 if there are no runs.
    runs: list[StoredRun]
    queues: list[QueueRow]
    delete: list[int]
    outbox_id: str | None  # The outbox id for new queues, or None to keep the current id.
    forget_retired: bool  # Delete the rows of retired queues, because no batch refers to them any more.
    cursors: tuple[CursorRow, ...] = ()
    given_up: tuple[NumberRow, ...] = ()
    settled: tuple[NumberRow, ...] = ()  # In each queue, `given_up` rows below this number can be deleted.
    prune: tuple[int, ...] = ()  # The batches to rewrite without their settled messages.
    attachments: tuple[AttachmentRow, ...] = ()  # Those of `runs`.
    system: str | None = None  # The file's system, or None to keep it.


class OutboxContents(NamedTuple):
    """The contents of an outbox file at the time it was opened."""

    outbox_id: str
    queues: list[QueueRow]
    batches: list[tuple[int, list[StoredRun]]]  # In commit order.
    given_up: tuple[NumberRow, ...] = ()
    log_is_lost: bool = False  # True if the WAL file was lost, so the last commits may be missing.
    attachments: tuple[AttachmentRow, ...] = ()
    system: str = ""


class FileBatch:
    """A batch in the file. `unsettled` counts the queues that still have a pending message in it."""

    __slots__ = ("bytes", "id", "messages", "numberings", "unsettled")

    def __init__(self, number: int) -> None:
        self.id = number
        self.unsettled = 0
        self.numberings: list[Numbering] = []
        self.messages = self.bytes = 0

    def add(self, queue: SessionQueue, first: int, end: int, size: int) -> int:
        """Record that the batch holds the queue's messages from index `first` to `end`, and return the last one's ticket."""
        self.unsettled += 1
        self.numberings += {*queue.column(NUMBERING, first, end)}
        self.messages += end - first
        self.bytes += size
        if queue.batches is None:
            queue.batches = deque()
        ticket: int = queue.fields[(end - 1) * WIDTH + TICKET]
        queue.batches.append((ticket, self))
        return ticket


class QueueSlice(NamedTuple):
    """The messages of one queue in the commit that is in flight."""

    queue: SessionQueue
    last_ticket: int
    runs: list[StoredRun]


def stored_runs(queue: SessionQueue, first: int, end: int) -> list[StoredRun]:
    """Return the runs of the queue's messages from index `first` to `end`."""
    bounds = [first, end]
    if not queue.is_one_run(first, end):
        numberings = queue.column(NUMBERING, first, end)
        bounds[1:1] = compress(count(first + 1), map(is_not, numberings, numberings[1:]))
    runs: list[StoredRun] = []
    fields = queue.fields
    for at, upto in pairwise(bounds):
        start, stop = at * WIDTH, upto * WIDTH
        numbering = fields[start + NUMBERING]
        times, bodies = fields[start + SENT_AT : stop : WIDTH], fields[start + BODY : stop : WIDTH]
        keys, headers = fields[start + KEY : stop : WIDTH], fields[start + HEADERS : stop : WIDTH]
        more = (keys, headers) if any(headers) else (keys,) if any(keys) else ()
        runs.append([queue.session, numbering.sender, numbering.outbox_id, fields[start + N], times, bodies, *more])
    return runs


def _number_of(queue: SessionQueue, ticket: int) -> NumberRow | None:
    """Return the current number of a message, or None if it has left its queue."""
    message = queue.find(ticket)
    return message and (queue.session, message.numbering.sender, message.numbering.outbox_id, message.n)


class _Saver(NamedTuple):
    """A `when_saved` call. `notify` runs once `FileOutbox._marks_done` reaches `marks`."""

    marks: int
    notify: OnDurable


class GivenUpNumbers:
    """Tracks which given-up message numbers must be written to the file, and which can be deleted from it."""

    def __init__(self) -> None:
        # The int is the message's ticket, which stays the same when it is renumbered.
        self._waiting: list[tuple[SessionQueue, int, OnDurable]] = []
        self._in_flight: list[tuple[SessionQueue, int, OnDurable]] = []
        self._in_file: dict[tuple[str, str, str], int] = {}  # The highest given-up number of each queue.

    @property
    def due(self) -> bool:
        """Whether any number is waiting to be written."""
        return bool(self._waiting)

    def add(self, queue: SessionQueue, ticket: int, notify: OnDurable) -> None:
        """Schedule this message's number for a later commit, and call `notify` when it is durable."""
        self._waiting.append((queue, ticket, notify))

    def found(self, rows: Iterable[NumberRow]) -> None:
        """Record that these numbers are in the file."""
        for session, sender, outbox_id, n in rows:
            key = (session, sender, outbox_id)
            self._in_file[key] = max(n, self._in_file.get(key, 0))

    def take(self, saving: Mapping[SessionQueue, int]) -> tuple[NumberRow, ...]:
        """Return the rows for the next commit. `saving` maps each queue to the ticket of its last message in that commit."""
        rows: list[NumberRow] = []
        waiting, self._waiting = self._waiting, []
        for queue, ticket, notify in waiting:
            if (row := _number_of(queue, ticket)) is None:
                continue  # The message is already settled.
            if queue.count_upto(ticket) <= queue.saved or ticket <= saving.get(queue, 0):
                rows.append(row)
                self._in_flight.append((queue, ticket, notify))
            else:
                self._waiting.append((queue, ticket, notify))
        self.found(rows)
        return tuple(rows)

    def settled(self, queues: Iterable[QueueRow]) -> tuple[NumberRow, ...]:
        """Return, per queue, the first unsettled number. The `given_up` rows below that number can be deleted."""
        rows: list[NumberRow] = []
        for session, sender, outbox_id, next_n, _ in queues if self._in_file else ():
            key = (session, sender, outbox_id)
            if key in self._in_file:
                rows.append((*key, next_n))
                if self._in_file[key] < next_n:
                    del self._in_file[key]
        return tuple(rows)

    def notify_unsaved(self) -> None:
        """On a full disk, notify the waiters of the given-up messages that are not in the file yet.

        They need not wait for space: any commit that saves such a message also records it as given up.
        """
        for entries in (self._waiting, self._in_flight):
            for at, (queue, ticket, notify) in enumerate(entries):
                if queue.count_upto(ticket) > queue.saved:
                    entries[at] = (queue, ticket, _ignore)
                    notify(None)

    def committed(self, error: TrilogueError | None) -> None:
        """Notify the waiters of the finished commit. After an error nothing more is written, so all waiters get the error."""
        waiters, self._in_flight = self._in_flight, []
        if error is not None:
            waiters, self._waiting = waiters + self._waiting, []
        for _, _, notify in waiters:
            notify(error)


def _ignore(_: TrilogueError | None) -> None:
    """Do nothing. Serves as the `OnDurable` callback when there is no waiter."""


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
        self._has_new_system = False
        self.failed: TrilogueError | None = None  # Set after a disk failure; nothing more is written.
        self.disk_tries = 0  # How many times the commit in flight has found the disk full.
        self._start = start
        self._tidy_soon = tidy_soon
        self._stored_id = self.outbox_id
        self._next_batch = 1
        self._live = 0  # Number of batches in the file.
        # The commit in flight, the messages that it saves, and the number of queues that it saves completely.
        self._in_flight: tuple[OutboxCommit, list[QueueSlice], int] | None = None
        self._awaits_space = False  # True while a commit that found the disk full waits for its retry.
        self._marks_done = 0  # How many times a commit has saved a queue completely.
        self._savers: deque[_Saver] = deque()
        self._rows: list[QueueRow] = []  # Final rows of retired or stopped queues, for the next commit.
        self._retired = False  # True if the file has rows of retired queues.
        self._released: list[FileBatch] = []  # Batches whose messages the next commit stores under new numbers.
        self._renamed: set[SessionQueue] = set()  # Renumbered queues for the next commit.
        self._renaming: set[SessionQueue] = set()  # Renumbered queues in the commit in flight.
        self._partly_settled: dict[FileBatch, bool] = {}  # The value is whether `prune` has already seen the batch.
        self._prunable: list[FileBatch] = []  # Batches that the next commit rewrites.
        self._deletable: list[FileBatch] = []
        self._deletable_numberings: dict[Numbering, None] = {}
        self._deletable_messages = self._deletable_bytes = 0
        self._cursors: dict[tuple[str, str], int] = {}  # Confirmed seqs for the next commit, by name and session.
        self._confirmers: list[OnDurable] = []  # `confirm` callbacks that wait for the next commit.
        self._confirming: list[OnDurable] = []  # `confirm` callbacks that wait for the commit in flight.
        self._given_up = GivenUpNumbers()

    # ------------------------------------------------------------------ opening

    def restore(self, path: str, stored: OutboxContents) -> None:
        """Restore the state that a previous process saved. Raises `OutboxUnusable` if a message number is missing."""
        self.path = path
        self.system = stored.system
        self.outbox_id = self._stored_id = stored.outbox_id
        numbers: dict[tuple[str, str, str], int] = {}
        for session, sender, outbox_id, next_n, retired in stored.queues:
            numbers[(session, sender, outbox_id)] = next_n
            self._retired |= bool(retired)
            if not retired:
                self._adopt(session, sender, outbox_id, next_n)
        for number, runs in stored.batches:
            batch = FileBatch(number)
            self._live += 1
            self._next_batch = number + 1
            for run in runs:
                self._restore_run(batch, run, numbers)
            if not batch.unsettled:
                self._now_deletable(batch)
            elif batch.messages < sum(len(bodies) for _, _, _, _, _, bodies, *_ in runs):
                self._partly_settled[batch] = False
        self._given_up.found(stored.given_up)
        given_up = {*stored.given_up}
        attachments = {(row.session, row.sender, row.outbox_id, row.n): row for row in stored.attachments}
        marked = {session for session, *_ in (*given_up, *attachments)}
        for queue in self.queues.values():
            if queue.fields:
                queue.submitted = queue.last_ticket  # A previous process may have submitted all these messages.
                queue.saved = queue.messages
                self.messages += queue.saved
                self.bytes += sum(queue.fields[SIZE::WIDTH])
            for ticket, numbering, n, *_ in messages_in(queue.fields) if queue.session in marked else ():
                if (name := (queue.session, numbering.sender, numbering.outbox_id, n)) in given_up:
                    queue.refuse(ticket, GIVEN_UP_BEFORE)
                if (row := attachments.get(name)) is not None:
                    self.attach(queue, ticket, Attachment(row.group, row.parts))
        if stored.log_is_lost:
            self._restart_numbering()

    def _restart_numbering(self) -> None:
        """Restart message numbers under a new outbox id, because messages lost with the WAL may have used the next numbers."""
        text = f"the outbox {self.path} was not closed, and its log ({self.path}-wal) is gone"
        error = OutboxUnusable(f"{text}: messages that the previous process had accepted may be lost; this client continues")
        self.failures.add("the outbox file", error)
        self.forget_idle()
        for numbering in self.numberings.values():
            # Queued messages keep their numbers; later messages get a new outbox id.
            numbering.queue.conflicted += (numbering,)

    def belong_to(self, system: str, *, is_moving: bool) -> None:
        """Record the file's system. After a move, the same commit renumbers all messages, because it knows no old number."""
        self.system = system
        self._has_new_system = True
        if is_moving:
            self.forget_idle()
            for queue in [*self.queues.values()]:
                self.rename(queue, [*dict.fromkeys(queue.fields[NUMBERING::WIDTH])])
        self.save()

    def _adopt(self, session: str, sender: str, outbox_id: str, first_n: int) -> Numbering:
        if (session, sender) in self.numberings:
            text = f"the outbox {self.path} has two numberings for sender {sender!r} in session {session!r}"
            raise OutboxUnusable(f"{text}: use another file (this one is left as it is)")
        numbering = Numbering(self.queue(session), sender, outbox_id, sender_id_of(sender, outbox_id), first_n)
        self.numberings[(session, sender)] = numbering
        return numbering

    def _restore_run(self, batch: FileBatch, run: StoredRun, numbers: dict[tuple[str, str, str], int]) -> None:
        session, sender, outbox_id, first_n, times, bodies, *more = run
        settled = numbers.get((session, sender, outbox_id), 1)
        last_n = first_n + len(bodies) - 1
        if last_n < settled:
            return
        start_n = max(first_n, settled)
        numbering = self.numberings.get((session, sender))
        if numbering is None or numbering.outbox_id != outbox_id:
            numbering = self._adopt(session, sender, outbox_id, start_n)
        queue = numbering.queue
        if numbering.first_n <= start_n <= numbering.last_n:  # If the file has a number twice, the later place counts.
            queue.remove(lambda message: message.numbering is numbering and message.n >= start_n)
        elif start_n != numbering.last_n + 1:
            text = f"the outbox {self.path} lacks number {numbering.last_n + 1} of sender {sender!r} in session {session!r}"
            raise OutboxUnusable(f"{text}: restore the file, or use another one (this one is left as it is)")
        numbering.last_n = numbering.submitted_n = last_n
        keys = more[0] if more else repeat(None)
        packed = more[1] if more[1:] else repeat(b"")
        first = queue.messages
        for n, sent_at_us, body, key, headers in zip(count(first_n), times, bodies, keys, packed):
            if n >= start_n:
                self.last_ticket += 1
                size = len(body) + len(headers) + len((key or "").encode()) + MESSAGE_OVERHEAD_BYTES
                queue.fields += (self.last_ticket, numbering, n, sent_at_us, body, headers, key, size, None)
                self.filled[queue] = None
        batch.add(queue, first, queue.messages, sum(queue.column(SIZE, first, queue.messages)))

    # ------------------------------------------------------------------ commits

    def save(self) -> None:
        """Begin a commit if there is anything to write. If a commit is in flight, its completion begins the next one."""
        self._is_woken = False
        if self._in_flight is None and self.failed is None and self._has_changes:
            self._begin()

    def tidy(self) -> None:
        """Delete settled batches in a separate commit."""
        if self._in_flight is None and self.failed is None and (self._deletable or self._rows or self._released):
            self._begin(tidying=True)

    def prune(self) -> bool:
        """Rewrite partly settled batches (rule 8), and return whether the file still has any batch.

        Call this some time after each commit, and then regularly for as long as it returns True.
        """
        self._prunable += [batch for batch, is_seen in self._partly_settled.items() if is_seen]
        self._partly_settled = {batch: True for batch, is_seen in self._partly_settled.items() if not is_seen}
        if self._prunable:
            self.save()
        return self._live > 0

    @property
    def _has_changes(self) -> bool:
        return bool(self.dirty or self._rows or self._cursors or self._given_up.due or self._prunable or self._has_new_system)

    @property
    def idle(self) -> bool:
        """Whether no commit is in flight or due, so that the file can be closed."""
        has_changes = self._has_changes or self._released or self._deletable
        return self._in_flight is None and (self.failed is not None or not has_changes)

    def _begin(self, tidying: bool = False) -> None:
        for released in self._released:
            self._settle_part(released)
        self._released = []
        batch = FileBatch(self._next_batch)
        saving, marks = self._take_dirty(batch)
        rows, self._rows = self._rows, []
        delete = self._take_deletable(rows) if tidying or not saving or self._should_piggyback_deletes else []
        prunable, self._prunable = self._prunable, []
        if prunable:
            rows += self._rows_of(dict.fromkeys(numbering for one in prunable for numbering in one.numberings))
        forget = self._retired and self._live == 0 and not saving
        self._retired = (self._retired or any(retired for _, _, _, _, retired in rows)) and not forget
        if saving:
            self._next_batch += 1
            self._live += 1
        attachments = tuple(
            AttachmentRow(*number, one.group, one.parts)
            for queue, last_ticket, _ in saving
            for ticket, one in (queue.attachments or {}).items()
            if queue.count_upto(ticket) > queue.saved and ticket <= last_ticket and (number := _number_of(queue, ticket))
        )
        cursors, self._cursors = self._cursors, {}
        self._confirming, self._confirmers = self._confirmers, []
        commit = OutboxCommit(
            batch_id=batch.id if saving else 0,
            runs=[run for one in saving for run in one.runs],
            queues=rows,
            delete=delete,
            outbox_id=self.outbox_id if self.outbox_id != self._stored_id else None,
            forget_retired=forget,
            cursors=tuple((name, session, seq) for (name, session), seq in cursors.items()),
            given_up=self._given_up.take({one.queue: one.last_ticket for one in saving}) if self._given_up.due else (),
            settled=self._given_up.settled(rows),
            prune=tuple([one.id for one in prunable]),
            attachments=attachments,
            system=self.system if self._has_new_system else None,
        )
        self._has_new_system = False
        self._in_flight = (commit, saving, marks)
        self._start(commit)

    def _take_dirty(self, batch: FileBatch) -> tuple[list[QueueSlice], int]:
        """Select about `outbox_commit_bytes_max` of unsaved messages.

        Return them, and the number of queues whose unsaved messages were all selected.
        """
        saving: list[QueueSlice] = []
        room = self.limits.outbox_commit_bytes_max
        dirty = self.dirty
        done = 0
        for queue in dirty:
            if room <= 0 and queue not in self._renamed:
                break
            first, end = queue.saved, queue.messages
            if first < end:
                sizes = queue.column(SIZE, first, end)
                if (size := sum(sizes)) > room and queue not in self._renamed:
                    messages, size = fit(sizes, room)
                    end = first + messages
                runs = stored_runs(queue, first, end)
                saving.append(QueueSlice(queue, batch.add(queue, first, end, size), runs))
                room -= size + len(runs) * queue.fields[NUMBERING].overhead_bytes
                if end < queue.messages:
                    break
            queue.dirty = False
            done += 1
        self._renaming, self._renamed = self._renamed, set()
        self.dirty = dirty[done:]
        return saving, done

    def committed(self, error: TrilogueError | None) -> None:
        """Handle the commit's result. After `OutboxDiskFull` the commit stays in flight, and the caller must `retry` later."""
        assert self._in_flight is not None
        self._set_trouble(str(error) if error is not None else "")
        if isinstance(error, OutboxDiskFull):
            self.disk_tries += 1
            self._awaits_space = True
            self._given_up.notify_unsaved()
            if self.disk_tries >= OUTBOX_DISK_TRIES:
                self._refuse_for_full_disk()
            return
        commit, saving, marks = self._in_flight
        self._in_flight = None
        self.disk_tries = 0
        if error is not None:
            self._fail(error)
            return
        if commit.outbox_id is not None:
            self._stored_id = commit.outbox_id
        for queue, last_ticket, _ in saving:
            if queue not in self._renamed:  # Otherwise the commit had old numbers.
                queue.saved = (
                    queue.messages if queue.fields and queue.last_ticket == last_ticket else queue.count_upto(last_ticket)
                )
                if queue.flow is not None:
                    queue.flow.ready(queue)
        self._marks_done += marks
        while self._savers and self._savers[0].marks <= self._marks_done:
            self._savers.popleft().notify(None)
        confirming, self._confirming = self._confirming, []
        for notify in confirming:
            notify(None)
        self._given_up.committed(None)
        self.save()
        if self._in_flight is None and self._deletable:
            self._tidy_soon()

    def when_saved(self, notify: OnDurable) -> None:
        """Call `notify` once all messages enqueued so far are in the file, or with the error that prevents this."""
        target = self._marks_done + len(self.dirty)
        if self._in_flight is not None:
            _, _, marks = self._in_flight
            target += marks
        if self.failed is not None or target == self._marks_done:
            notify(self.failed)
        else:
            self._savers.append(_Saver(target, notify))

    def confirm(self, name: str, session: str, seq: int, notify: OnDurable) -> None:
        """Advance the named reader's cursor to `seq`, and call `notify` when that is durable."""
        if self.failed is not None:
            notify(self.failed)
            return
        self.advance_cursor(name, session, seq)
        self._confirmers.append(notify)
        self.save()

    def advance_cursor(self, name: str, session: str, seq: int) -> None:
        """Advance the named cursor to `seq` with the next commit, without starting one."""
        self._cursors[(name, session)] = max(seq, self._cursors.get((name, session), 0))

    def give_up(self, queue: SessionQueue, ticket: int, notify: OnDurable) -> None:
        """Record that the message was given up, and call `notify` when that is durable."""
        if self.failed is not None:
            notify(self.failed)
            return
        self._given_up.add(queue, ticket, notify)
        if self._awaits_space:
            self._given_up.notify_unsaved()
        self.save()

    # ------------------------------------------------------------------ a full or broken disk

    def retry(self) -> None:
        """Retry the commit that found the disk full."""
        assert self._in_flight is not None
        commit, saving, marks = self._in_flight
        if self._given_up.due:
            more = self._given_up.take({one.queue: one.last_ticket for one in saving})
            commit = commit._replace(given_up=commit.given_up + more)
            self._in_flight = commit, saving, marks
        self._awaits_space = False
        self._start(commit)

    def give_up_disk(self) -> int:
        """Refuse all unsaved messages because the client is closing on a full disk, and return their count."""
        refused = self._refuse_for_full_disk()
        self.failed = OutboxDiskFull(self.trouble)
        self._in_flight = None
        return refused

    def _refuse_for_full_disk(self) -> int:
        """Refuse all unsaved messages and return their count. The commit's other changes will still be retried."""
        assert self._in_flight is not None
        commit, saving, marks = self._in_flight
        error = OutboxDiskFull(f"{self.trouble}; unsaved messages are not stored: send them again afterwards")
        in_file = self._renamed | self._renaming  # The file has the messages of these queues under their old numbers.
        kept: list[QueueSlice] = []
        for one in saving:
            if one.queue in in_file or not one.queue.batches:
                kept.append(one)
            else:
                _, batch = one.queue.batches.pop()
                self._settle_part(batch)
        refused = self.refuse_unsaved([queue for queue in self.queues.values() if queue not in in_file], error)
        self.dirty = [queue for queue in self.dirty if queue.dirty]
        kept_sessions = {one.queue.session for one in kept}
        commit = commit._replace(
            batch_id=commit.batch_id if kept else 0,
            runs=[run for one in kept for run in one.runs],
            attachments=tuple(row for row in commit.attachments if row.session in kept_sessions),
            given_up=self._without_freed(commit.given_up),
            outbox_id=commit.outbox_id or self._stored_id,  # Force a write: only a write shows whether there is space.
        )
        self._in_flight = commit, kept, marks
        self._fail_callbacks(error)
        self.wake()
        return refused

    def _without_freed(self, rows: Iterable[NumberRow]) -> tuple[NumberRow, ...]:
        """Omit the numbers of refused messages, because later messages reuse them."""
        ends = {(one.session, one.sender, one.outbox_id): one.last_n + 1 for one in self.numberings.values()}
        return tuple(
            (session, sender, outbox_id, n)
            for session, sender, outbox_id, n in rows
            if n < ends.get((session, sender, outbox_id), n + 1)
        )

    def _fail(self, error: TrilogueError) -> None:
        """After a disk failure, fail all unsaved messages and accept no new ones. Saved messages are still sent."""
        self.failed = error
        self.refusal = self.refusal or error
        self._named.clear()
        self.refuse_unsaved(self.queues.values(), error)
        self.dirty = []
        self._fail_callbacks(error)
        self._given_up.committed(error)

    def _fail_callbacks(self, error: TrilogueError) -> None:
        """Fail all callbacks that wait for a commit. Confirmed cursors are still written once there is space."""
        waiters = [*(notify for _, notify in self._savers), *self._confirming, *self._confirmers]
        self._savers.clear()
        self._confirming = []
        self._confirmers = []
        for notify in waiters:
            notify(error)

    def _set_trouble(self, trouble: str) -> None:
        if trouble != self.trouble:
            self.trouble = trouble
            self.on_trouble()

    # ------------------------------------------------------------------ deleting settled batches

    def settled(self, queue: SessionQueue) -> None:
        """Release the batches in which all messages of this queue are now settled."""
        batches = queue.batches
        while batches:
            last_ticket, batch = batches[0]
            if last_ticket >= queue.first_ticket:
                self._partly_settled.setdefault(batch, False)  # The next batch may now be partly settled.
                return
            batches.popleft()
            self._settle_part(batch)

    def _settle_part(self, batch: FileBatch) -> None:
        batch.unsettled -= 1
        if batch.unsettled == 0:
            self._partly_settled.pop(batch, None)
            self._now_deletable(batch)
        else:
            self._partly_settled.setdefault(batch, False)

    def _now_deletable(self, batch: FileBatch) -> None:
        if not self._deletable:
            self._tidy_soon()
        self._deletable.append(batch)
        self._deletable_numberings.update(dict.fromkeys(batch.numberings))
        self._deletable_messages += batch.messages
        self._deletable_bytes += batch.bytes

    @property
    def _should_piggyback_deletes(self) -> bool:
        """Whether the next commit should also delete settled batches.

        The deletes are included if they affect few queues, or free a lot of space.
        """
        return (
            len(self._deletable_numberings) <= PIGGYBACK_NUMBERINGS_MAX
            or self._deletable_messages >= OUTBOX_DELETABLE_MAX
            or self._deletable_bytes >= self.limits.outbox_commit_bytes_max
        )

    def _take_deletable(self, rows: list[QueueRow]) -> list[int]:
        """Return the batch ids to delete, and append the first unsettled number of each affected queue to `rows`."""
        delete = [batch.id for batch in self._deletable]
        rows += self._rows_of(self._deletable_numberings)
        self._live -= len(delete)
        self._deletable = []
        self._deletable_numberings = {}
        self._deletable_messages = self._deletable_bytes = 0
        return delete

    def _rows_of(self, numberings: Iterable[Numbering]) -> list[QueueRow]:
        """Return the rows that record the first unsettled number of each of these numberings that is still in use."""
        return [
            (one.session, one.sender, one.outbox_id, one.first_n, 0)
            for one in numberings
            if one.stopped is None and self.numberings.get((one.session, one.sender)) is one
        ]

    # ------------------------------------------------------------------ message numbering

    def retire(self, numbering: Numbering) -> None:
        """Record in the next commit that this numbering is no longer used."""
        self._rows.append((numbering.session, numbering.sender, numbering.outbox_id, numbering.last_n + 1, 1))
        self._tidy_soon()

    def rename(self, queue: SessionQueue, numberings: Sequence[Numbering]) -> None:
        """Renumber these senders, and put all messages of the queue at the front of the next commit."""
        super().rename(queue, numberings)
        if queue.batches:
            self._released += [batch for _, batch in queue.batches]
            queue.batches.clear()
        for ticket in queue.refusals:
            self._given_up.add(queue, ticket, _ignore)
        if queue.fields:
            self._renamed.add(queue)
            self.dirty.remove(queue)
            self.dirty.insert(0, queue)
            waiting, self._savers = self._savers, deque()
            for _, notify in waiting:  # The order of saving has changed, so each callback must wait for all unsaved queues.
                self.when_saved(notify)

    def stop(self, numbering: Numbering, error: TrilogueError) -> None:
        """Stop the numbering. Its messages stay in the file, where the next process will find them."""
        for _, batch in numbering.queue.batches or ():
            batch.unsettled += 1
        self._rows.append((numbering.session, numbering.sender, numbering.outbox_id, numbering.first_n, 0))
        super().stop(numbering, error)

    def left_behind(self, messages: int) -> TrilogueError:
        """Return the error for messages that are still pending at close. They remain in the file."""
        kept = f"{self.path} keeps {counted(messages, 'message')} for the next client to send"
        return ClientClosed(f"the client was closed; {kept}")
