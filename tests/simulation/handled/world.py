"""Simulated partitions and workers in one thread.

The next step is drawn at random from a pool of runnable steps. So steps can be reordered arbitrarily, and a worker can die or
pause between any two of them. Log replication is not simulated here (see ``simulated`` and ``real_shells``): a frame is
committed when its step is drawn, and a takeover keeps some of the frames in flight.
"""

from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from contextvars import Context
from random import Random
from typing import Any

import invariants
from indexed_log import Log
from trilogue.actors.protocol.delivery.feed_filters import pack_patterns
from trilogue.actors.protocol.delivery.feeds import FeedOwnership, FeedResponse, Feeds, WorkerSlot, in_feed
from trilogue.actors.protocol.delivery.shares import ALL_SHARES
from trilogue.actors.protocol.format.idempotency_keys import KnownKey
from trilogue.actors.protocol.format.marks import NO_SETBACKS
from trilogue.actors.protocol.format.records import (
    GONE,
    KEYED,
    RUN,
    TRIM,
    Run,
    TrimmedRun,
    TrimRecord,
    Unnumbered,
    pack_records,
    unpack_items,
)
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.actors.protocol.sequencing import sequencer_events as submissions
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite, RunOutcome
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.client.commit_io.chunk_io import load_log, trim_spent, write_chunks
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import WRITER, GroupSessionNames
from trilogue.durable.handlers.group import Group
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.rules import effects as rules
from trilogue.durable.workers.rules.dispatcher import Dispatcher

BEGIN_US = 1_766_000_000_000_000


def runs_in(frames: Iterable[list[Any]]) -> list[Run]:
    """Return the message runs in these frames, without their idempotency keys."""
    return [Run(RUN, *record[1:8]) for frame in frames for record in frame if record[0] in (RUN, KEYED)]


class Answer:
    """An awaitable result. Even if created with a value, it yields to other steps first."""

    def __init__(self, *value: Any) -> None:
        self.value, self.wake = value, lambda: None

    def set(self, value: Any) -> None:
        if not self.value:
            self.value = (value,)
            self.wake()

    def __await__(self) -> Generator[Answer, None, Any]:
        yield self
        return self.value[0]


class World:
    """The pool of runnable steps, the clock and the partitions."""

    def __init__(self, dice: Random, limits: Limits, partitions: int, kind: type[Partition]) -> None:
        self.dice, self.limits, self.now_us = dice, limits, BEGIN_US
        self.pool: list[tuple[Worker | None, Coroutine[Any, Any, Any]]] = []
        self._all: dict[Coroutine[Any, Any, Any], Context] = {}
        self.covered: Counter[str] = Counter()
        self.upgraded: set[str] = set()  # The workers with the newer wire version, which take all shares from the others.
        self.alive: dict[str, Worker] = {}
        self.stepping: Worker | None = None
        self.is_reliable = False  # If true, no response is lost.
        self.partitions = [kind(self, number, partitions) for number in range(partitions)]

    def spawn(self, work: Coroutine[Any, Any, Any], owner: Worker | None = None) -> None:
        self._all[work] = Context()
        self.pool.append((owner, work))

    def end(self) -> None:
        for work, context in self._all.items():
            context.run(work.close)

    def step(self) -> None:
        """Run one coroutine until it waits."""
        owner, work = one = self.pool.pop(int(self.dice.random() * len(self.pool)))
        self.now_us += 100
        if owner is not None and owner.held is not None:
            owner.held.append(one)
            return
        self.stepping = owner
        try:
            answer = self._all[work].run(work.send, None)
        except StopIteration:
            return
        answer.wake = lambda: self.pool.append(one)
        if answer.value:
            self.pool.append(one)

    def home_of(self, session: str) -> Partition:
        return self.partitions[partition_of(session, len(self.partitions))]

    async def write(self, session: str, sender_id: str, n: int, bodies: list[bytes]) -> RunOutcome | None:
        """Write as a client does: retry or give up if there is no response. A sent write may arrive after its sender has
        died."""
        while self.is_reliable or self.dice.random() < 0.98:
            answer = Answer()
            self.spawn(self.home_of(session).write([session, sender_id, n, [0] * len(bodies), bodies], answer))
            outcome = await answer
            if outcome is not None and (self.is_reliable or self.dice.random() < 0.97):
                self.covered[f"written: code {int(outcome[0])}{', duplicate' * outcome[2]}"] += 1
                return RunOutcome(*outcome)
            if self.dice.random() < 0.3:
                break
        return None


class Partition(PartitionAccess):
    """A simulated SessionActor with its store, and the read interface to them."""

    def __init__(self, world: World, number: int, partitions: int) -> None:
        self._world, self._place = world, (number, partitions)
        self.records: list[list[Any]] = []  # The records of each committed frame.
        self._log = Log([])
        self._log.frames.clear()
        self._index = self._log.keeper().of(0)
        self._proposed: list[list[Any]] = []
        self._unanswered: list[Answer] = []
        self.history = self
        self.take_over()

    def take_over(self) -> None:
        """Simulate a takeover: some frames in flight are committed, and no pending request gets a response."""
        for records in self._proposed[: self._world.dice.randint(0, len(self._proposed))]:
            self._store(records)
        for answer in self._unanswered:
            answer.set(None)
        self._proposed, self._unanswered = [], []
        self._sequencer = Sequencer(*self._place, self._world.limits, len(self.records))
        self.feeds = Feeds(self._place[0], self._world.limits)

    def _store(self, records: list[Any]) -> None:
        self.records.append(unpack_items(pack_records(records)))
        self._log.append(records)
        self._index.take(self._log.frame(len(self.records)))

    async def write(self, run: list[Any], answer: Answer) -> None:
        self._unanswered.append(answer)
        self._do(self._sequencer.write(PendingWrite(answer, 0, [run]), [run], self._world.now_us))

    async def write_new(self, session: str, number: int, *bodies: bytes) -> int:
        outcomes = [await self._world.write(session, WRITER, n, [body]) for n, body in enumerate(bodies, number)]
        return [*(one is not None and not one.code and not one.duplicate for one in outcomes), False].index(False)

    async def trim(self, session: str, before: int) -> None:
        while self._index.first_available(session) < before:  # A takeover may lose the record.
            if not self._proposed:
                await self.note(TrimRecord(TRIM, session, before, 0))
            await Answer(None)

    async def note(self, record: Unnumbered) -> None:
        self._do(self._sequencer.handle(submissions.LogRecordEvent(None, record)))

    def _do(self, effects: Iterable[Any]) -> None:
        sequencer, index = self._sequencer, self._index
        for effect in effects:
            if isinstance(effect, (submissions.AckedEffect, submissions.RefusedEffect)):
                if effect.source.take(effect):
                    effect.source.asker.set(effect.source.outcomes[0])
            elif isinstance(effect, submissions.LookupEffect):
                states = [submissions.StoredSessionState(*state) for state in index.states(effect.asked, 64, MIB)[2]]
                states = [one._replace(keys={key: KnownKey(*known) for key, known in one.keys.items()}) for one in states]
                self._do(sequencer.handle(submissions.LookupResultEvent(effect.asked, states, self._world.now_us)))
            elif isinstance(effect, submissions.RecallEffect):
                retry = effect.retry
                found = index.recall(retry.session, retry.sender_id, retry.first_n, retry.last_n, self._log.read)
                first = index.first_available(retry.session)  # Trimmed messages are compacted immediately.
                found = [
                    TrimmedRun(GONE, *one[1:6], len(one.bodies), []) if isinstance(one, Run) and one.first_seq < first else one
                    for one in found
                ]
                self._do(sequencer.handle(submissions.RecalledEvent(retry, found)))
        if sequencer.queue:
            self._proposed.append(sequencer.cut_frame(len(self.records) + len(self._proposed) + 1))
            self._world.spawn(self._commit(sequencer))

    async def _commit(self, sequencer: Sequencer) -> None:
        if sequencer is self._sequencer:
            self._store(self._proposed.pop(0))
            self._do(sequencer.committed(len(self.records)))
            if self.feeds.groups:
                self.tell(self.feeds.committed(len(self.records), runs_in(self.records[-1:]), self._world.now_us // 1000))

    def feed(self, seat: WorkerSlot, above: int | None, patterns: bytes) -> Answer:
        self._unanswered.append(answer := Answer())
        request = len(self._unanswered) - 1
        now_ms = self._world.now_us // 1000
        version = 16 if seat.worker in self._world.upgraded else 15
        self.tell(self.feeds.ask(seat.worker, request, seat, above, len(self.records), now_ms, version, patterns))
        return answer

    def tell(self, answers: list[FeedResponse]) -> None:
        for fed in answers:
            self._unanswered[fed.request].set(fed)

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        asked = [submissions.SessionStateQuery(session, [], []) for session in sessions]
        states = self._index.states(asked, 0, MIB)[2]
        return await Answer({one.session: state[0] for one, state in zip(asked, states, strict=True)}) if asked else {}

    async def read(self, spans: Sequence[SeqRange]) -> list[list[Run]]:
        session, after, upto = spans[0]
        after = max(after, self._index.first_available(session) - 1)
        return await Answer([self._index.runs(session, after, upto - after, 400, self._log.read) if after < upto else []])

    async def frames(self, above: int, upto: int) -> tuple[int, list[Any]]:
        upto = self._world.dice.randint(above + 1, upto)
        return await Answer((upto, in_feed(runs_in(self.records[above:upto]))))


class Worker:
    """A worker process. While it is paused or dead, its steps accumulate in `held`."""

    def __init__(self, world: World, group: Group, seat: WorkerSlot, *, is_careful: bool) -> None:
        self.world, self.seat, self.wrong_us, self.is_careful = world, seat, 0, is_careful
        self.held: list[Any] | None = None
        self.is_leaving = False
        world.alive[seat.worker] = self
        self.shells = [Shell(self, group, number) for number in range(len(world.partitions))]

    def leave(self) -> None:
        """Release all partitions, and finish the running calls."""
        self.is_leaving = True
        for shell, one in zip(self.shells, self.world.partitions, strict=True):
            shell.happen(shell.dispatcher.set_shares, 0)
            one.tell(one.feeds.dismiss(self.seat.group, self.seat.worker, self.world.now_us // 1000))


class Shell:
    """Executes one dispatcher's effects and hosts its calls."""

    def __init__(self, worker: Worker, group: Group, number: int) -> None:
        self._worker, self._world, self.limits = worker, worker.world, worker.world.limits
        self._home, self._names = (
            self._world.partitions[number],
            GroupSessionNames(group.name, number, len(self._world.partitions)),
        )
        name = worker.seat.worker
        self._patterns = pack_patterns(group.name, group.patterns)
        self.dispatcher = Dispatcher(self._names, group.patterns, group.handler_of, self.limits, name, name.encode())
        self.dispatcher.is_careful = worker.is_careful
        self.resources: dict[Any, Any] = {}
        self.step_work = self.called = self
        self.calls: dict[rules.HandledSession, HandlerCall] = {}
        self._room = Answer()
        self._world.spawn(self._follow(), worker)

    def happen(self, event: Callable[..., None] = lambda: None, *arguments: Any, **options: Any) -> None:
        dispatcher = self.dispatcher
        dispatcher.now_us = self.now_us()
        event(*arguments, **options)
        dispatcher.progress.tick()
        invariants.validate_dispatcher(dispatcher)
        for effect in dispatcher.effects:
            self._world.covered[type(effect).__name__] += 1
            if isinstance(effect, rules.CallHandlerEffect):
                self.calls[effect.handled] = HandlerCall(effect, self)
            call = (
                self.calls.get(effect.handled)
                if isinstance(effect, (rules.CallHandlerEffect, rules.CancelCallEffect))
                else None
            )
            self._world.spawn(self._do(effect, call), self._worker)
        dispatcher.effects.clear()
        if dispatcher.progress.feed_after is not None:
            self._room.set(None)

    async def _follow(self) -> None:
        dispatcher = self.dispatcher
        while True:
            while dispatcher.shares and dispatcher.progress.feed_after is None:
                self._room = Answer()
                await self._room
            above = dispatcher.progress.feed_after
            if (fed := await self._home.feed(self._worker.seat, above, self._patterns)) is None:
                continue
            if self._worker.is_leaving:
                self._worker.leave()
                return
            gains = fed.shares & ~dispatcher.shares
            self.happen(dispatcher.set_shares, fed.shares)
            if gains:
                dispatcher.owns_since(fed.upto)
            if above is not None and fed.pages is None:
                self.happen(dispatcher.consume_feed, above, fed.upto, None)
            elif above is not None and fed.turn == FeedOwnership.ON:
                self.happen(dispatcher.consume_feed, above, fed.upto, [run for page in fed.pages for run in unpack_items(page)])

    def _end(self, call: HandlerCall | None, result: rules.CallResult | None) -> None:
        if call is not None and self.calls.get(call.handled) is call:
            del self.calls[call.handled]
            call.machine.end()
            self.happen(self.dispatcher.call_reported, call.handled, result)

    def sweep(self) -> None:
        """Run the periodic sweep: slow calls claim their sessions, and a worker that lost the partition renews its claims."""
        for handled, call in [*self.calls.items()]:
            if call.can_claim:
                self._world.spawn(call.claim(), self._worker)
            else:
                self.happen(self.dispatcher.still_running, handled)

    async def _check(self, effect: rules.CheckCommitEffect) -> None:
        holder = self._world.alive.get(effect.claim.worker) if effect.claim else None
        if holder is not None:  # Polling takes time, and much more if nothing else can end the wait.
            calls = holder.shells[self._names.partition].calls if holder.held is None else ()
            self._world.now_us += 10_000 if any(handled.session == effect.handled.session for handled in calls) else 200_000
        head = (await self._home.heads([effect.handled.name]))[effect.handled.name]
        self.happen(self.dispatcher.checked, effect, head, holder is not None)

    async def _do(self, effect: rules.Effect, call: HandlerCall | None) -> None:
        dispatcher, home = self.dispatcher, self._home
        match effect:
            case rules.WriteCommitEffect(handled, number, body):
                self.happen(dispatcher.commit_written, effect, await self._world.write(handled.name, WRITER, number, [body]))
            case rules.WriteCheckpointEffect(session, number, body):
                self.happen(dispatcher.checkpoint_written, effect, await self._world.write(session, WRITER, number, [body]))
            case rules.WriteBookmarksEffect(span, _, bodies):
                sender_id = f"bookmarks/{self._world.dice.getrandbits(128):032x}"
                outcome = await self._world.write(self._names.alarms(span), sender_id, 1, bodies)
                self.happen(dispatcher.progress.bookmarks_written, effect, outcome is not None and not outcome.code)
            case rules.SendEffect():
                self.happen(dispatcher.sent, effect, await self._world.write(*effect[:4]))
            case rules.CallHandlerEffect():
                # A real worker detaches a call as it takes the effect, so a cancellation cannot end the call before that.
                if self.calls.get(effect.handled) is call:
                    self.happen(dispatcher.scheduler.detach, effect)
                if effect.claiming is rules.Claiming.FIRST:
                    await call.claim()
                self._end(call, None if call.is_over else await call.run())
            case rules.CancelCallEffect():
                self._end(call, None)
            case rules.CheckCommitEffect():
                await self._check(effect)
            case rules.LoadCommitEffect(handled, with_head):
                head = (await home.heads([handled.session]))[handled.session] if with_head else 0
                self.happen(
                    dispatcher.loaded, handled, *(await self._world.home_of(handled.name).newest([handled.name]))[0], head
                )
            case rules.ReadMessagesEffect(handled, after, upto):
                self.happen(dispatcher.read, effect, *await home.read([SeqRange(handled.session, after, upto)]))
            case rules.RebaseEffect(handled):
                self.happen(dispatcher.rebase, effect, *(await self._world.home_of(handled.name).newest([handled.name]))[0])
            case rules.SearchMessagesEffect(handled, after, upto):
                self.happen(dispatcher.searched, effect, *await home.read([SeqRange(handled.session, after, upto)]))
            case rules.LoadLogEffect(handled, commit):
                self.happen(dispatcher.log_loaded, effect, await load_log(home, self._names, handled.session, commit))
            case rules.WriteChunksEffect(handled, number, write):
                seqs = await write_chunks(home, self._names, handled.session, number, write.appends)
                self.happen(dispatcher.chunks_written, effect, seqs)
            case rules.TrimLogsEffect(handled):
                await trim_spent(home, self._names, handled.session)
                self.happen(dispatcher.logs_trimmed, handled)
            case rules.KeepFailureEffect():  # Nothing is resumed here, so only the time that keeping takes matters.
                await Answer(None)
                self.happen(dispatcher.failed_calls.kept, effect, effect.ended.note)
            case rules.PublishNoteEffect():
                await Answer(None)
                self.happen(dispatcher.failed_calls.published, effect)
            case rules.ResumeCallEffect(waiter, is_stored):
                waiter.set(is_stored)
            case rules.DelayEffect(handled, ms):
                if handled.commit is not None and handled.commit.timers and handled.waiting and not handled.tries:
                    self._world.now_us += 1000 * ms  # The session may wait for a timer, which only time can bring.
                self.happen(dispatcher.delay_ended, handled)
            case rules.TrimSessionEffect(session, before):
                await self._world.home_of(session).note(TrimRecord(TRIM, session, before, 0))
            case rules.LoadCheckpointEffect(session):
                self.happen(dispatcher.progress.checkpoint_loaded, effect, *(await home.newest([session]))[0])
            case rules.ReadFramesEffect(above, upto):
                self.happen(dispatcher.frames_read, effect, *await home.frames(above, upto))
            case rules.LoadAlarmsEffect(first, last):
                found = await home.alarms(self._names, first, last)
                upto = len(home.records) if found[1] and dispatcher.shares != ALL_SHARES else 0
                for _ in range(self._world.dice.choice((0, 0, 30))):  # The response may be delayed for a long time.
                    await Answer(None)
                self.happen(dispatcher.progress.alarms_loaded, effect, *found, upto)

    setbacks = NO_SETBACKS
    salt = 0

    def now_us(self) -> int:
        return self._world.now_us + self._worker.wrong_us

    def warn(self, key: str, text: str) -> None:
        assert key.startswith("behind "), text  # The clock jumps, so a schedule may be far behind.

    async def is_newest(self, handled: rules.HandledSession) -> bool:
        return (await self._home.heads([handled.name]))[handled.name] <= handled.number

    async def run_step(self, handled: rules.HandledSession, step: object, function: Callable[[], Any]) -> Any:
        for _ in range(self._world.dice.choice((0, 3, 10))):
            await Answer(None)
        return await Answer(await function())

    async def keep(self, handled: rules.HandledSession, result: rules.CallResult) -> bool:
        result.waiter = stored = Answer()
        self.happen(self.dispatcher.call_reported, handled, result)
        return await stored
