"""Leads from any seq of a call to its *present run*. Results, signals, stops and timeouts all concern that run. Rules:

1. A call that was never resumed has one run. The runs of any other call are the messages of its chain (``continuations``).
2. The present run is the one that has settled the chain, or else the first that is unfinished, or else the last that has ended.
   Further unfinished runs only get its outcome, or continue it if it fails.
3. A continuation is stored before any note names it, so the actor's waiting messages are searched too.
4. If the actor has never had a failure, only its commit and the heads of its sessions are read.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.records import Run, headers_of
from trilogue.actors.protocol.ids import is_handler_id
from trilogue.client.calls.continuations import Continuation, continuation_of
from trilogue.client.calls.outcomes import is_error
from trilogue.client.calls.parties import StoredEvent
from trilogue.client.commits.commit_codec import commit_of
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit
from trilogue.client.commits.failures.kept import published_failures
from trilogue.client.commits.failures.notes import ActorFailures, FailureNote, NoteKind, Shelf, note_in, notes_of
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange


class PresentRun(NamedTuple):
    """Where a call stands, as of the actor's `commit`. `newest` is that commit's number and body."""

    seq: int
    commit: HandlerCommit
    newest: tuple[int, bytes | None]
    notes: ActorFailures
    chain: Continuation | None = None  # None if the call has never failed, or if nothing is kept of that.
    seqs: Collection[int] = ()  # Those of all runs.
    unfinished: Sequence[int] = ()  # The runs of rule 2, in their order.
    failure: FailureNote | None = None  # The newest one, unless the chain is settled.
    settled: FailureNote | None = None
    resumptions: Collection[int] = ()  # The runs that an operator has stored, and that wait for their turn.

    @property
    def has_ended(self) -> bool:
        """Whether the present run has ended, or is cancelled."""
        return self.seq <= self.commit.cursor or self.seq in self.commit.cancelled

    @property
    def has_failed(self) -> bool:
        """Whether the present run has ended with `failure`."""
        return self.failure is not None and self.failure.seq == self.seq

    @property
    def has_journal(self) -> bool:
        """Whether an earlier run has recorded work. The call then counts as begun, even while its present run waits."""
        return self.chain is not None and self.chain.has_journal


class _Waiting(NamedTuple):
    """A continuation among an actor's unfinished messages."""

    seq: int
    chain: Continuation
    is_parents: bool


async def present_run(access: PartitionAccess, names: GroupSessionNames, session: str, seq: int) -> PresentRun:
    """Return the present run of the call with this seq. Raises `UsageError` if there is no such call, and `Unavailable`."""
    [newest] = await access.newest([names.commits(session)])  # ``notes``, rule 2
    _, body = newest
    commit = commit_of(body) if body else HandlerCommit(0)
    shelves = [notes_of(names, session, shelf) for shelf in Shelf]
    heads = await access.heads([session, *shelves])
    if seq > heads[session]:
        raise UsageError(f"{session!r} has no call {seq}")
    run = PresentRun(seq, commit, newest, ActorFailures(session), seqs=[seq])
    if commit.failure_note is None and not any(heads[name] for name in shelves):
        return run
    chain = None
    if seq > commit.cursor:
        chain = next((one.chain for one in await _continuations_in(access, SeqRange(session, seq - 1, seq))), None)
        if chain is None and not commit.has_begun(seq):  # Retention may have removed the message of a call that has begun.
            return run
    elif seq in commit.results and not is_error(commit.results[seq]):
        return run
    [notes] = await published_failures(access, names, [session])
    notes.add(filter(None, [note_in(commit)]))
    run = run._replace(notes=notes)
    if (chain := chain or run.notes.chain_of(seq)) is None:
        return run
    run = run._replace(chain=chain, seqs={seq, *run.notes.seqs_of(chain)})
    last, (number, _), commits = run.notes.last_end(chain), newest, names.commits(session)
    if last is not None and last.seq > commit.cursor and (await access.heads([commits]))[commits] > number:
        return await present_run(access, names, session, seq)  # The notes are newer than the commit.
    if last is not None and last.kind == NoteKind.SETTLED:
        return run._replace(seq=last.seq, settled=last)
    waiting = await _continuations_in(access, SeqRange(session, commit.cursor, heads[session]))
    return _unsettled(run, chain, [one for one in waiting if one.chain.origin == chain.origin])


def _unsettled(run: PresentRun, chain: Continuation, waiting: Collection[_Waiting]) -> PresentRun:
    """Apply rule 2 to a chain that no run has settled."""
    commit, failure, seqs = run.commit, run.notes.newest_failure(chain), {*run.seqs, *(one.seq for one in waiting)}
    unfinished = sorted(one for one in seqs if one > commit.cursor and one not in commit.cancelled)
    seq = run.seq
    if unfinished:
        seq = unfinished[0]
    elif failure is not None:  # A continuation may have ended without a note, as when its message was deleted.
        later = run.notes.next_seq(failure)
        seq = later if later is not None and later <= commit.cursor else failure.seq
    chain = chain if failure is None else failure.continuation
    resumptions = [one.seq for one in waiting if not one.is_parents and not commit.has_begun(one.seq)]
    return run._replace(seq=seq, chain=chain, seqs=seqs, unfinished=unfinished, failure=failure, resumptions=resumptions)


async def _continuations_in(access: PartitionAccess, span: SeqRange) -> list[_Waiting]:
    return [one async for run in access.runs(span) for one in _continuations_of(run)]


def _continuations_of(run: Run) -> Iterator[_Waiting]:
    headers = headers_of(run) or [b""] * len(run.bodies)
    for at, body in enumerate(run.bodies):
        if (found := continuation_of(StoredEvent(run.first_seq + at, run.sender_id, body or b"", headers[at]))) is not None:
            yield _Waiting(run.first_seq + at, found, is_handler_id(run.sender_id))


async def find_present_run(parts: ClientParts, group: str, session: str, seq: int) -> PresentRun:
    """Like `present_run`, in the actor's partition, and repeated until the client's deadline."""
    find = partial(with_partition_for, parts, group, session, partial(present_run, session=session, seq=seq))
    return await retry_until(parts.links.deadline(), find)
