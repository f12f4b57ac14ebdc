"""Tries new code on all unfinished calls of a group (``reading_host``), and groups those that would park.

- A check only reads. It sees each call as it was at one moment, so a call that moves on meanwhile may differ later.
- Accepting a reason adds the operator's choice to the journal of each call that has it, whether or not that is parked yet. It
  accepts only what the reason names. The call is then tried again.
- A new commit restarts the attempt that a worker is running. So a call takes no choice while it is running a step.
"""

from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final, NamedTuple

from trilogue.actors.protocol import globs, provenance
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.format.records import ERASED, Run
from trilogue.actors.runtime import clocks, tasks
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.chunk_io import load_log, read_state
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions, workers_of
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.chunked_log import unread_log
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, ParkCause, Parked, bounded
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.bookkeeping.session_lists import commits_of, may_need_attention
from trilogue.durable.handlers.group import Group
from trilogue.durable.handlers.resources import Resources, opened, test_replacements
from trilogue.durable.handlers.running_call import UnreadablePart
from trilogue.durable.management import failure_counts, group_status, operator_commands
from trilogue.durable.management.reading_host import ReplayTrial, StoredWork, TriedCall
from trilogue.durable.replay.code_changes import patching_code_of
from trilogue.durable.replay.journal import JournalEntry
from trilogue.durable.replay.premises import in_general
from trilogue.durable.retries import ASKS_CHOICE, Difference
from trilogue.durable.workers.awaiting.sleeping_calls import open_requests
from trilogue.durable.workers.rules import next_commits, pending_events, state_keeper
from trilogue.durable.workers.rules.effects import HandledSession, PendingRun

TRIALS_AT_ONCE_MAX: Final = 16  # For each partition.
READS_OF_ONE_CALL_MAX: Final = 16
"""How often a call is read again because a worker has committed, or tried again after a choice."""
REASON_ID_BYTES: Final = 4
ATTEMPTS_OF_LAST_TRIAL: Final = 1 << 30


class ParkingReason(NamedTuple):
    """Why some calls would park, as `App.check` reports it.

    Attributes:
        id: Names the reason for `anyway`. It depends only on `text`.
        text: What the calls have in common.
        needs_choice: Whether `anyway` can accept the reason. Otherwise only other code continues the calls.
        calls: {session: the reason in full, with that call's values}, sorted by session.
    """

    id: str
    text: str
    needs_choice: bool
    calls: dict[str, str]


class CheckReport(NamedTuple):
    """The result of `App.check`.

    Attributes:
        tried: The number of unfinished calls.
        accepted: The number of calls for which `anyway` has accepted a reason.
        reasons: Why calls would park, the most frequent first. It is empty if none would.
        patched: {name of a patch: {session: what `Context.patched` answers there}}, for the calls that have come to it. No
            unfinished call needs a patch's old branch unless it has False here.
    """

    tried: int
    accepted: int
    reasons: list[ParkingReason]
    patched: dict[str, dict[str, bool]]


class _Finding(NamedTuple):
    text: str
    detail: str
    needs_choice: bool = False
    work: StoredWork | None = None  # What was tried.
    acceptance: Sequence[JournalEntry] = ()

    @property
    def id(self) -> str:
        return blake2b(self.text.encode(errors="replace"), digest_size=REASON_ID_BYTES).hexdigest()


class _Outdated(Exception):
    """A worker has replaced the commit, and has trimmed a part of it."""


async def check(client: Client, group: Group, anyway: Iterable[str] = ()) -> CheckReport:
    wanted = [anyway] if isinstance(anyway, str) else anyway
    if not isinstance(wanted, list | tuple | set | frozenset) or not all(isinstance(one, str) for one in wanted):
        raise UsageError(f"anyway={anyway!r:.100}: pass the ids of the reasons to accept, which a check without it reports")
    parts_of(client).links.routes.trust.need_all_rights("check calls")
    group.prepare()
    classes, accepted = await failure_counts.classes_of_group(client, group.name), set[str]()

    async def check_all(partitions: list[Partition]) -> list[_PartitionCheck]:
        checks = [_PartitionCheck(*one, group, resources, frozenset(wanted), accepted) for one in partitions]
        await tasks.for_each(checks, lambda one: one.run(classes), len(checks))
        return checks

    async with opened(group.resources, test_replacements[-1] if test_replacements else {}) as resources:
        checks = await with_all_partitions(parts_of(client), group.name, check_all)
    reasons: dict[str, ParkingReason] = {}
    for session, found in sorted(item for one in checks for item in one.findings.items()):
        if found.text not in reasons:
            reasons[found.text] = ParkingReason(found.id, found.text, found.needs_choice, {})
        reasons[found.text].calls[session] = found.detail
    ordered = sorted(reasons.values(), key=lambda one: (-len(one.calls), one.text))
    patched = {name: dict[str, bool]() for one in group.handlers for name in patching_code_of(one.definition).names()}
    for session, answers in sorted(item for one in checks for item in one.patched.items()):
        for name, answer in answers.items():
            patched.setdefault(name, {})[session] = answer
    return CheckReport(sum(one.tried for one in checks), len(accepted), ordered, dict(sorted(patched.items())))


@dataclass
class _PartitionCheck:
    """Checks one partition, a page of sessions at a time. It adds the sessions that take a choice to `_accepted`."""

    _access: PartitionAccess
    _names: GroupSessionNames
    _group: Group
    _resources: Resources
    _anyway: Collection[str]
    _accepted: set[str]
    tried: int = 0
    findings: dict[str, _Finding] = field(default_factory=dict)
    patched: dict[str, dict[str, bool]] = field(default_factory=dict)  # By session.

    async def run(self, deployed_classes: Iterable[str]) -> None:
        async with aclosing(self._pages(deployed_classes)) as pages:
            async for page in pages:
                commits = await commits_of(self._access, self._names, page)
                messages = await self._next_messages(commits)
                work = [(session, one, messages.get(session)) for session, one in commits.items()]
                await tasks.for_each(work, lambda one: self._check(*one), TRIALS_AT_ONCE_MAX)

    async def _pages(self, deployed_classes: Iterable[str]) -> AsyncGenerator[list[str]]:
        """Yield each session that may have an unfinished event once, also if the new code has no handler for it."""
        access, names, handlers = self._access, self._names, self._group.handlers
        [(_, body)] = await access.newest([names.checkpoints])
        actors = {*(f"{name}/*" for name in deployed_classes), *(one.pattern for one in handlers if one.runner is not None)}
        plain = sorted({*checkpoint_of(body, 0).patterns, *self._group.patterns} - actors)
        if not body or not (actors or plain):
            return
        busy, _ = await group_status.unfinished(access, names, patterns=[*actors, *plain])
        prefixes = [pattern[:-1] for pattern in actors]
        listed = sorted({*busy, *await may_need_attention(access, names, prefixes)})
        page_sessions = access.limits.checked_sessions_max
        for at in range(0, len(listed), page_sessions):
            yield listed[at : at + page_sessions]
        known, page = {*listed}, list[str]()
        for pattern in plain:  # The list may lack the sessions in which a plain handler sleeps.
            async with aclosing(access.named(globs.literal_parts(pattern)[0][:-1], reserved=False)) as sessions:
                async for bounds in sessions:
                    first = next((one for one in plain if globs.matches(bounds.session, one)), None)
                    if first == pattern and bounds.session not in known:
                        page.append(bounds.session)
                    if len(page) == page_sessions:
                        yield page
                        page = []
        yield page

    async def _next_messages(self, commits: dict[str, HandlerCommit]) -> dict[str, Run]:
        cursors = {session: one.cursor for session, one in commits.items() if _has_begun(one) and not one.unfinished_timer}
        heads = await self._access.heads(cursors)
        spans = (SeqRange(session, cursor, cursor + 1) for session, cursor in cursors.items() if cursor < heads[session])
        return {run.session: run async for run in self._access.runs(*spans)}

    async def _check(self, session: str, commit: HandlerCommit, message: Run | None) -> None:
        found = None
        for _ in range(READS_OF_ONE_CALL_MAX):
            if not _has_begun(commit):
                self.tried += session in self._accepted
                return
            try:
                found = await self._try(session, commit, message)
                if found is None or found.work is None or not found.needs_choice or found.id not in self._anyway:
                    break
                if not await self._accept(found.work, found.acceptance):
                    found = found._replace(detail=f"{found.detail}\nIt is running a step: accept the reason again later.")
                    break
                self._accepted.add(session)
            except _Outdated, CommitConflict:
                found = _Finding("a worker keeps changing the call, so it could not be tried", "Repeat the check.")
            _, commit = await self._access.newest_commit(self._names, session)
            message = (await self._next_messages({session: commit})).get(session)
        self.tried += 1
        if found is not None:
            self.findings[session] = found._replace(work=None, acceptance=())

    async def _try(self, session: str, commit: HandlerCommit, message: Run | None) -> _Finding | None:
        access, names = self._access, self._names
        if (handler := self._group.handler_of(session)) is None:
            text = f"the app has no class or pattern for {class_of(session)}/…"
            return _Finding(text, f"No worker of this code would continue {session!r}.")
        while unread_log(commit) is not None:
            if (loaded := await load_log(access, names, session, commit)) is None:
                raise _Outdated
            if loaded is commit:
                lost = state_keeper.parked_without_log(commit, 0).parked
                return lost and _Finding(lost.reason, lost.reason)
            commit = loaded
        if (stored := await read_state(access, names, session, commit.state)) is None:
            raise _Outdated
        handled = HandledSession(session, *names.commits_and_sender(session), handler, commit=commit)
        if timer := commit.unfinished_timer:
            body = commit.timer_body(timer)
        elif (run := _pending(commit, message)) is not None:
            handled.waiting, body = [run], run.bodies[0]
        else:
            return None  # Its message is gone, so no code can change what becomes of it.
        label = f"the handler of {handler.pattern!r}"
        if handler.runner is not None and (stored_call := unpack_call(body)) is not None:
            label = f"{class_of(session)}.{stored_call.method:.100}"
        work = StoredWork(handled, commit, stored.state, (commit.logs or NO_LOGS).entries)
        try:
            parked = await (trial := ReplayTrial(access, work, self._resources)).run()
            # Only its last attempt asks whether it has repeated its journal.
            if parked is None and trial.call.error is not None:
                last = Parked("", 0, commit.cursor + (not timer), timer, attempts=ATTEMPTS_OF_LAST_TRIAL)
                trial = ReplayTrial(access, work._replace(commit=commit._replace(parked=last)), self._resources)
                parked = await trial.run()
        except TimeoutError as error:
            return _Finding(f"{label}: {error}", "Does the method wait for something outside of its steps?")
        call = trial.call
        if call.answers:
            self.patched[session] = call.answers
        if parked is None:
            return None
        is_explained = call.unreadable is not None or parked.cause in (ParkCause.CHOICE, ParkCause.RENAME)
        detail = str(call.error) if is_explained else parked.reason
        detail = bounded(detail.partition(f". {ASKS_CHOICE}")[0], access.limits.parked_text_max)
        acceptance = call.error.acceptance if isinstance(call.error, Difference) else ()
        return _Finding(f"{label}: {_common_part(parked, call, session)}", detail, parked.needs_choice, work, acceptance)

    async def _accept(self, work: StoredWork, accepted: Sequence[JournalEntry]) -> bool:
        """Add the operator's choice to the journal that was tried. Return False if the call is running a step."""
        access, names, session, tried = self._access, self._names, work.handled.session, work.commit

        async def change(newest: NumberedCommit) -> HandlerCommit | None:
            commit = newest.commit
            if _position_of(commit) != _position_of(tried):
                raise _Outdated
            if commit.claim is not None and commit.claim.worker in await workers_of(access, names):
                requests = open_requests(commit, work.journal, clocks.wall_us())
                if requests.is_working or not (requests.calls or requests.waits):
                    return None
            is_parked = commit.parked is not None and commit.parked.needs_choice
            return operator_commands.accepting(commit.retried() if is_parked else commit, work.journal, accepted)

        return (await amend_commit(access, names, session, change)).has_changed


def _has_begun(commit: HandlerCommit) -> bool:
    return bool(commit.steps or commit.claim) or (commit.parked is not None and commit.parked.attempts > 0)


def _position_of(commit: HandlerCommit) -> tuple[object, ...]:
    return commit.cursor, commit.steps, (commit.logs or NO_LOGS).journal


def _pending(commit: HandlerCommit, message: Run | None) -> PendingRun | None:
    """Return the unfinished event's message, or the journal's copy of it."""
    seq = commit.cursor + 1
    if message is not None:
        times = provenance.original_times_us(message.sender_id, message.sent_at_us, message.stored_at_us, message.headers)
        run = PendingRun(seq, message.sender_id, message.stored_at_us, message.bodies, 0, message.headers, times)
        if message.kind == ERASED:
            return None
    elif (kept := next_commits.kept_message(commit)) is not None:
        headers = [kept.headers] if kept.headers else ()
        times = provenance.original_times_us(kept.sender_id, [kept.sent_at_us or 0], kept.stored_at_us, headers)
        run = PendingRun(seq, kept.sender_id, kept.stored_at_us, [kept.body], 0, headers, times)
    else:
        return None
    return run if commit.moved is None else pending_events.as_arrived([run], commit.moved.arrivals)[0]


def _common_part(parked: Parked, call: TriedCall, session: str) -> str:
    """Return what the calls with one cause share. An error's message may have the values of one call."""
    if call.unreadable is UnreadablePart.STATE:
        return "its state cannot be loaded"
    if call.unreadable is not None:
        return "the method is gone, or its stored arguments do not fit it"
    if isinstance(call.error, Difference):
        return call.error.reason
    if parked.cause == ParkCause.CHOICE:
        return in_general(str(call.error).partition(f". {ASKS_CHOICE}")[0], session)
    if parked.cause == ParkCause.COMPENSATION:
        return in_general(str(call.error).partition(". Or ")[0], session)
    if parked.cause == ParkCause.CODE:
        return "this code cannot continue its journal"
    if parked.cause == ParkCause.RECURS:
        return f"its replay ends with a recorded {parked.error_type}"
    return f"its replay raises {parked.error_type}"
