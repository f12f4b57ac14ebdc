"""A seeded run of handlers: workers die, pause and compete while messages arrive. Each message must be handled exactly once."""

import json
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

import msgpack

from handled.world import BEGIN_US, Answer, Partition, Worker, World, runs_in
from page_rows import messages_of
from recording_handler import DOINGS, HOPELESS, RecordingHandler, anomalies_of
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, RUN, Expiry
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.session.retention import expiry_rules
from trilogue.client.commit_io.chunk_io import write_chunks
from trilogue.commits.chunked_log import LogsWrite
from trilogue.commits.commit import AT_ONCE, SPAN_US, WRITER, GroupSessionNames, pack, unpack
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.handlers.group import Group
from trilogue.durable.retries import RetryPolicy

GROUP = "g"
SESSIONS = ("a-1", "a-1", "a-1", "a-2", "b-1")
STEPS_MAX = 20_000
LONGEST_S = 1_500
FAULTS = {
    "message": 22, "kill": 5, "rival": 2, "stand_still": 3, "go_on": 3, "take_over": 2, "wait": 10, "wrong_clock": 1,
    "pause": 1, "unpark": 1, "expire": 1, "die_at_work": 4, "deploy": 4,
}  # fmt: skip
CALM = {"message": 3, "deploy": 2}
"""The only events in fault-free runs, in which no step may run twice."""
DEATHS_MAX = 12  # The average number of worker crashes that one message may cause.
POLICIES = (
    RetryPolicy(2), RetryPolicy(2), RetryPolicy(4, first_delay_s=2, backoff=20),
    RetryPolicy(3, first_delay_s=5, dead_letter="dead"),
)  # fmt: skip
ROOMY = tuned(commits_kept_max=3, call_tries_max=2)
TIGHT = tuned(
    commits_kept_max=1, commit_targets_max=2, busy_sessions_max=2, busy_bytes_max=600, idle_sessions_max=1, feed_bytes_max=600,
    page_messages_max=2, call_ms=1, checkpoint_sessions_max=1, call_tries_max=2,
)  # fmt: skip


class NeverIdle(Exception):
    """The workers never become idle."""


class HandlerRun:
    """One seeded run. Call `play` only once."""

    PARTITION = Partition
    sessions = SESSIONS

    def __init__(self, seed: int) -> None:
        self.dice = dice = Random(seed)
        self.world = World(dice, dice.choice((ROOMY, TIGHT)), dice.choice((1, 1, 1, 2)), self.PARTITION)
        self._diary = RecordingHandler(dice, longest_s=LONGEST_S)
        self._doings = dice.sample([*DOINGS, b"poison", b"timer", b"send"], dice.randint(1, 4))
        self._is_calm, self._policy = dice.random() < 0.15, dice.choice(POLICIES)
        if self._is_calm:
            self._doings = [b"steps", b"plain"]
            self.world.is_reliable = True
        elif dice.random() < 0.15:
            self._doings.append(dice.choice((b"deadly", b"hang")))
        self._deaths = 0
        self._workers: list[Worker] = []
        # The second pattern may be added later.
        self._patterns = ["a-*"] if dice.random() < 0.1 and not self._is_calm else ["a-*", "b-*"]
        self._count = 0
        self._happened: list[str] = []
        self._begins: dict[str, int] = {}

    def play(self) -> list[str]:
        """Run the simulation and return all anomalies."""
        world, dice = self.world, self.dice
        try:
            self._begin()
            faults = self._faults()
            for what in dice.choices([*faults], [*faults.values()], k=dice.randint(5, 20)):
                world.covered[f"fault: {what}"] += 1
                self._happened.append(f"after frames {[len(one.records) for one in world.partitions]}: {what}")
                getattr(self, what)()
                self._steps(dice.choice((0, 4, 8, 16, 32)) + dice.randrange(6))
            self._come_to_rest()
            if any(worker.held is not None for worker in self._workers):
                for worker in self._workers:
                    self.go_on(worker)
                self._come_to_rest()
        except (NeverIdle, InvariantBroken) as error:
            return [f"{type(error).__name__}: {error}"]
        finally:
            world.end()
        world.covered["simulated ms in all"] = (world.now_us - BEGIN_US) // 1000
        return self._judge()

    def trace(self) -> Iterator[str]:
        """Yield lines that describe the run's events and the stored messages."""
        yield from self._happened
        for number, one in enumerate(self.world.partitions):
            for index, record in ((index, record) for index, frame in enumerate(one.records, 1) for record in frame):
                said = record
                if record[0] == RUN:
                    is_packed = record[1].startswith("$") and "/parked/" not in record[1]
                    said = record[1], record[4], [*map(unpack, record[7])] if is_packed else record[7]
                yield f"partition {number}, frame {index}: {said}"

    def _faults(self) -> dict[str, int]:
        return CALM if self._is_calm else FAULTS

    def _begin(self) -> None:
        """Start the group. Some groups start at "now", when messages already exist."""
        if self.dice.random() < 0.2:
            for _ in range(3):
                self.message()
            self._drain()
            self._begins = {session: len(messages) for session, messages in self._messages().items()}
            for number, one in enumerate(self.world.partitions):
                first = Checkpoint(len(one.records), self.world.now_us // SPAN_US, {}, self._patterns, len(one.records))
                self.world.spawn(self._insist(self._names(number).checkpoints, pack(first), WRITER))
            self._drain()
        self._start(GROUP)

    def _group(self) -> Group:
        group = Group(GROUP)
        for pattern in self._patterns:
            group.add(pattern, dict, self._handle, self._policy)
        return group

    def _start(self, group_in_feed: str) -> None:
        self._count += 1
        seat = WorkerSlot(group_in_feed, f"w{self._count}", self._count % 2, 2)
        self._workers.append(Worker(self.world, self._group(), seat, is_careful=self._deaths > 0 or self.dice.random() < 0.1))
        self._workers[-1].wrong_us = self.dice.choice((0, 0, 0, -2_000_000))

    async def _handle(self, event: Any, ctx: Any) -> None:
        if event.body == b"deadly":
            self._deaths += 1
            self.kill(self.world.stepping)
        if event.body in (b"deadly", b"hang"):
            await Answer()
        await self._diary.handle(event, ctx)

    def _names(self, number: int) -> GroupSessionNames:
        return GroupSessionNames(GROUP, number, len(self.world.partitions))

    def _names_of(self, session: str) -> GroupSessionNames:
        return self._names(self.world.partitions.index(self.world.home_of(session)))

    async def _insist(self, session: str, body: bytes, sender_id: str = "") -> None:
        self._count += 1
        sender_id = sender_id or f"user/{self._count:032x}"
        while await self.world.write(session, sender_id, 1, [body]) is None:
            pass

    # ------------------------------------------------------------------ events

    def message(self) -> None:
        self.world.spawn(self._insist(self.dice.choice(self.sessions), self.dice.choice(self._doings)))

    def kill(self, worker: Worker | None = None) -> None:
        worker = worker or self.dice.choice(self._workers)
        self._workers.remove(worker)
        worker.held = []
        del self.world.alive[worker.seat.worker]
        for one in self.world.partitions:
            one.tell(one.feeds.lost(worker.seat.worker, self.world.now_us // 1000))
        if all(one.held is not None or one.is_leaving for one in self._workers):
            self._start(GROUP)

    def deploy(self) -> None:
        """Start a new worker, and stop an old one gracefully."""
        leaving = self.dice.choice([one for one in self._workers if one.held is None and not one.is_leaving])
        self._start(GROUP)
        self._steps(self.dice.choice((0, 8)))
        if leaving in self._workers:
            leaving.leave()

    def die_at_work(self) -> None:
        """Make a checkpoint due while a message is being handled, and kill the worker soon after."""
        for then in (self.message, lambda: self.wait(1.1), self.kill):
            then()
            self._steps(self.dice.randint(3, 14))

    def rival(self) -> None:
        """Start a competing worker with its own feed, which believes that it owns every partition."""
        if len(self._workers) < 3:
            self._start(f"rival-{self._count}")

    def stand_still(self) -> None:
        if len(self._workers) < 3 and (worker := self.dice.choice(self._workers)).held is None:
            worker.held = []
            self._start(GROUP)

    def go_on(self, worker: Worker | None = None) -> None:
        worker = worker or self.dice.choice(self._workers)
        self.world.pool += worker.held or ()
        worker.held = None

    def take_over(self) -> None:
        self.dice.choice(self.world.partitions).take_over()

    def wait(self, seconds: float = 0) -> None:
        self.world.now_us += round(1e6 * (seconds or self.dice.choice((1.1, 1.1, 4, 300, 700))))
        for one in self.world.partitions:
            one.tell(one.feeds.tick(self.world.now_us // 1000))
        for worker in self._workers:
            for shell in worker.shells if worker.held is None else ():
                shell.happen()
                shell.sweep()

    def wrong_clock(self) -> None:
        self.dice.choice(self._workers).wrong_us = self.dice.choice((-700, 0, 700)) * 1_000_000

    def pause(self) -> None:
        self.world.spawn(self._operate(self.dice.choice(self.sessions), pauses=True))

    def unpark(self) -> None:
        """Unpark sessions as an operator would, finding them only through the stored list of parked sessions."""
        for number, one in enumerate(self.world.partitions):
            name = self._names(number).parked
            for session in sorted({body for frame in one.records for run in frame if run[1] == name for body in run[7]}):
                self.world.spawn(self._operate(session.decode(), pauses=False))

    async def _operate(self, session: str, *, pauses: bool) -> None:
        names = self._names_of(session)
        name = names.commits(session)
        [(number, body)] = await self.world.home_of(name).newest([name])
        if body is None or (commit := commit_of(body)).needs_operator == pauses:
            return
        if pauses:
            changed = commit.paused(0)
        elif self._is_hopeless(session, commit):
            changed = commit._replace(parked=commit.parked._replace(seq=commit.cursor + 1)).skipped()
        else:
            changed = commit.retried()
        if changed.logs is not None:
            write = LogsWrite(changed, self.world.limits)
            seqs = await write_chunks(self.world.home_of(name), names, session, number, write.appends)
            changed = None if seqs is None else write.stored(seqs)
        if changed is not None:
            await self.world.write(name, WRITER, number + 1, [pack_commit(changed)])
        await self._insist(names.alarms(AT_ONCE), pack((AT_ONCE, session)))
        if pauses:
            await self._insist(names.parked, session.encode())

    def _is_hopeless(self, session: str, commit: Any) -> bool:
        """Return whether the parked event is a message that can never be handled."""
        waiting = self._messages().get(session, [])[commit.cursor :]
        return not (commit.parked.timer or commit.parked.refused) and bool(waiting) and waiting[0].body in HOPELESS

    def _pause_hung_calls(self) -> bool:
        workers = [worker for worker in self._workers if worker.held is None]
        hung = sorted({handled.session for worker in workers for shell in worker.shells for handled in shell.calls})
        for session in hung:
            self.world.spawn(self._operate(session, pauses=True))
        self._drain()
        return bool(hung)

    def expire(self) -> None:
        """Expire old frames, long after they were handled. Paused workers miss the expiry."""
        self._come_to_rest()
        one = self.dice.choice(self.world.partitions)
        if one.records:
            upto = self.dice.randint(len(one.records) // 2 + 1, len(one.records))
            self.world.spawn(one.note(Expiry(EXPIRY, expiry_rules(upto, 0), 0)))

    # ------------------------------------------------------------------ checking

    def _steps(self, count: int) -> None:
        while self.world.pool and (count := count - 1) >= 0:
            self.world.step()

    def _drain(self) -> None:
        self._steps(STEPS_MAX)
        if self.world.pool:
            raise NeverIdle("the workers never become idle")

    def _come_to_rest(self) -> None:
        if len(self._patterns) == 1:
            self._patterns = ["a-*", "b-*"]
            for worker in [*self._workers]:
                self.kill(worker)
        is_still = any(worker.held is not None for worker in self._workers)
        for _ in range(40):
            before = self.world.covered["CallHandlerEffect"] + self.world.covered["LoadCommitEffect"]
            for seconds in (*[6, 6] * is_still, LONGEST_S + 1_400):
                self._drain()
                self.wait(seconds)
            self._drain()
            has_hung = self._pause_hung_calls()
            self.unpark()
            self._drain()
            if not has_hung and before == self.world.covered["CallHandlerEffect"] + self.world.covered["LoadCommitEffect"]:
                return
        raise NeverIdle("sessions are parked repeatedly")

    def _messages(self) -> dict[str, list[Any]]:
        """Return every message that was ever stored, by session."""
        found: dict[str, list[Any]] = {}
        for run in (run for one in self.world.partitions for run in runs_in(one.records)):
            found.setdefault(run.session, []).extend(messages_of(run))
        return found

    def _judge(self) -> list[str]:
        """Return the anomalies. A state may be reset only after a FLOOR record has removed its last commit."""
        messages, expired = self._messages(), set[tuple[str, int]]()
        for one in self.world.partitions:
            floor = max((record[1] for frame in one.records for record in frame if record[0] == FLOOR), default=0)
            expired |= {(record[1], record[4]) for frame in one.records[:floor] for record in frame if record[0] == RUN}
        diaries, found = {}, []
        for session in dict.fromkeys(self.sessions):
            whole, last = [], []
            for commit in messages.get(self._names_of(session).commits(session), ()):
                state = msgpack.unpackb(commit.body, strict_map_key=False)[1]
                entries = msgpack.unpackb(state)["entries"] if state else []
                goes_on = entries[: len(last)] == last
                if not goes_on and (commit.session, commit.seq - 1) not in expired:
                    found.append(f"state: commit {commit.seq} of {session} does not follow the one before")
                whole += entries[len(last) * goes_on :]
                last = entries
            diaries[session] = whole
        letters = [json.loads(one.body) for one in messages.get("dead", ())]
        found += self._judge_failures(messages, letters)
        given_up = {(one["session"], one["seq"] or one["body"]) for one in letters}
        return found + anomalies_of(GROUP, diaries, messages, self._diary.steps, self._begins, given_up)

    def _judge_failures(self, messages: dict[str, list[Any]], letters: list[dict[str, Any]]) -> list[str]:
        found = [f"steps: {step} has run {n} times without a crash" for step, n in self._diary.runs.items() if n > 1]
        found = found if self._is_calm else []
        counts = Counter((one["session"], one["seq"]) for one in letters if one["seq"])
        found += [f"dead letters: {event} is stored {n} times" for event, n in counts.items() if n > 1]
        for session in dict.fromkeys(self.sessions):
            stored = messages.get(self._names_of(session).commits(session), ())
            for parked in (commit_of(one.body).parked for one in stored):
                if parked is not None and parked.attempts > self._policy.attempts and "died" not in parked.reason:
                    found.append(f"retries: {session} was attempted {parked.attempts} times")
            if self._policy.dead_letter and not self.world.covered["fault: pause"] and b"hang" not in self._doings:
                waiting = messages.get(session, [])[self._begins.get(session, 0) :]
                lost = [one.seq for one in waiting if one.body in HOPELESS and (session, one.seq) not in counts]
                found += [f"dead letters: message {seq} of {session} is missing" for seq in lost]
        if self._deaths > DEATHS_MAX * sum(one.body == b"deadly" for some in messages.values() for one in some):
            found.append(f"deaths: {self._deaths} workers were killed")
        return found


def play(seed: int) -> tuple[list[str], Counter[str]]:
    """Run one seed, and return its anomalies and event counts."""
    run = HandlerRun(seed)
    return run.play(), run.world.covered
