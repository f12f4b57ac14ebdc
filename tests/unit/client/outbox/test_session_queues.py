"""Stateful Hypothesis tests of the memory and file outboxes against a small model of a SessionActor.

No message may be lost, duplicated or reordered, and the file must hold every message reported as saved (G4, G5, G10).
"""

import itertools
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from fake_session_actor import single_runs
from sizes import examples
from trilogue.actors.protocol.errors import GivenUp, MessageTooLarge, OutboxDiskFull, TrilogueError
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.durable import FileOutbox, OutboxCommit, OutboxContents
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.session_queue import SessionQueue, messages_in

SMALL = Limits(
    body_bytes_max=400, run_messages_max=3, submit_bytes_max=1000, in_flight_messages_max=8, in_flight_bytes_max=2000,
    outbox_messages_max=1000, outbox_commit_bytes_max=600, lanes_max=DEFAULT_LIMITS.lanes_max,
)  # fmt: skip
TOO_LARGE = b"L" * 300
FATES = st.sampled_from(["once", "once", "once", "twice", "never", "late"])
QUEUES = [("red", "ann"), ("red", "bob"), ("red", "cat"), ("blue", "ann")]


class Caller:
    """A stand-in for a future."""

    def __init__(self) -> None:
        self.outcome: Ack | TrilogueError | None = None
        self.cancelled = False

    def done(self) -> bool:
        return self.cancelled or self.outcome is not None

    def set_result(self, result: Ack) -> None:
        assert not self.done(), "two outcomes for one message"
        self.outcome = result

    def set_exception(self, exception: TrilogueError) -> None:
        assert not self.done(), "two outcomes for one message"
        self.outcome = exception


class Server:
    """A minimal SessionActor with one log. A crash loses the uncommitted entries."""

    def __init__(self) -> None:
        self.log: list[tuple[str, str, int, bytes | None]] = []  # (session, sender_id, n, body or None for a skip)
        self.committed = 0
        self.epoch = 1
        self.overloaded = False

    def numbers(self, session: str, sender_id: str) -> dict[int, bytes | None]:
        return {n: body for s, i, n, body in self.log if (s, i) == (session, sender_id)}

    def seq(self, session: str, sender_id: str, n: int) -> int:
        """Return the message's seq, or 0 for a skipped number."""
        seq = 0
        for s, i, number, body in self.log:
            seq += s == session and body is not None
            if (s, i, number) == (session, sender_id, n):
                return seq if body is not None else 0
        raise AssertionError("not in the log")

    def take(self, session: str, sender_id: str, n: int, body: bytes | None, after: Any) -> tuple[int, int] | None:
        """Return None if the message is accepted, or (code, expected_n) if it is refused. `after` is its predecessor."""
        numbers = self.numbers(session, sender_id)
        next_n = len(numbers) + 1
        if n < next_n:
            same = body is None or numbers[n] is None or numbers[n] == body
            assert same, "one number was used for two bodies (G5)"
            return None
        if n > next_n or (after and after[1] not in self.numbers(session, after[0])):
            return Code.OUT_OF_ORDER, next_n
        if body == TOO_LARGE:
            return Code.MESSAGE_TOO_LARGE, n
        if self.overloaded:
            return Code.OVERLOADED, n
        self.log.append((session, sender_id, n, body))
        return None


class MemoryMachine(RuleBasedStateMachine):
    """An outbox in memory."""

    def __init__(self) -> None:
        super().__init__()
        self.ids = (f"{k:032x}" for k in itertools.count(1))
        self.now = 0.0
        self.server = Server()
        self.posted: dict[tuple[str, str], list[tuple[bytes, Caller]]] = {queue: [] for queue in QUEUES}
        self.order: list[bytes] = []  # The bodies, as they were posted.
        self.bodies = itertools.count()
        self.submitted: set[bytes] = set()
        self.may_end: set[bytes] = set()  # Bodies that had a deadline or were cancelled.
        self.told_so: set[bytes] = set()  # Bodies whose sender got `GivenUp`.
        self.to_server: list[tuple[str, Any]] = []
        self.to_client: list[tuple[str, int, Any]] = []
        self.awaited: list[tuple[int, list[Any]]] = []  # Acks, each with the log length that must be committed first.
        self.outbox = self.new_outbox()
        self.connect_parts()

    def new_outbox(self) -> Outbox:
        return Outbox(SMALL, lambda: next(self.ids), lambda: None)

    def connect_parts(self) -> None:
        self.outbox.route(partitions=1)
        self.flow = self.outbox.flow(0)
        self.flow.submit_now = self.submit_now
        self.deadlines = Deadlines(self.outbox)

    @initialize()
    def start(self) -> None:
        self.open()

    # ------------------------------------------------------------------ the client

    @rule(queue=st.sampled_from(QUEUES), count=st.integers(1, 5), large=st.booleans(), size=st.sampled_from([5, 200]))
    def post(self, queue: tuple[str, str], count: int, large: bool, size: int) -> None:
        for k in range(count):
            body = TOO_LARGE if large and k == 1 else b"%05d" % next(self.bodies) + b"x" * (size - 5)
            self.hand_over(queue, body)

    @rule(queue=st.sampled_from(QUEUES), count=st.integers(1, 4), deadline=st.sampled_from([0.5, 2.0, 5.0]))
    def post_with_a_deadline(self, queue: tuple[str, str], count: int, deadline: float) -> None:
        for _ in range(count):
            body = b"%05d" % next(self.bodies)
            self.may_end.add(body)
            self.hand_over(queue, body)
            self.deadlines.watch(self.outbox.queues[queue[0]], self.outbox.last_ticket, self.now + deadline, deadline)

    @rule(queue=st.sampled_from(QUEUES), back=st.integers(1, 6))
    def cancel(self, queue: tuple[str, str], back: int) -> None:
        if back <= len(self.posted[queue]):
            body, caller = self.posted[queue][-back]
            if self.deadlines.cancel(caller):
                assert body not in self.submitted or body == TOO_LARGE, "it may have been stored"
                self.may_end.add(body)

    def hand_over(self, name: tuple[str, str], body: bytes, awaited: bool = False) -> None:
        caller = Caller()
        self.posted[name].append((body, caller))
        self.order.append(body)
        session, sender = name
        self.outbox.enqueue(session, body, sender, caller, now_us=0, awaited=awaited)

    @rule(queue=st.sampled_from(QUEUES), size=st.sampled_from([5, 200]))
    def send(self, queue: tuple[str, str], size: int) -> None:
        """Model `Client.send`, whose message is submitted immediately if a memory outbox is otherwise empty."""
        self.hand_over(queue, b"%05d" % next(self.bodies) + b"x" * (size - 5), awaited=True)

    def submit_now(self, queue: SessionQueue) -> bool:
        runs = self.flow.take_alone(queue, self.now)
        if runs is not None:
            self.to_server.append(("submit", runs))
            self.note_submitted(*runs)
        return runs is not None

    @rule(names=st.lists(st.sampled_from(QUEUES), min_size=2, max_size=10))
    def converse(self, names: list[tuple[str, str]]) -> None:
        for name in names:
            self.hand_over(name, b"%05d" % next(self.bodies))

    @rule(queue=st.sampled_from(QUEUES), at=st.integers(0, 20))
    def cancel_the_wait(self, queue: tuple[str, str], at: int) -> None:
        if at < len(self.posted[queue]) and not self.posted[queue][at][1].done():
            self.posted[queue][at][1].cancelled = True

    @rule()
    def close_for_a_while(self) -> None:
        self.flow.closed()
        self.to_server, self.to_client, self.awaited = [], [], []

    @precondition(lambda self: not self.flow.is_open)
    @rule()
    def open_again(self) -> None:
        self.open()

    @rule()
    def save(self) -> None:
        self.outbox.save()

    @rule()
    def pump(self) -> None:
        while (taken := self.flow.take(self.now)) is not None:
            runs, given_up = taken
            if runs:
                assert all(len(run[4] if run[4:] else run[1][0]) <= SMALL.run_messages_max for run in runs)
                for run in single_runs(runs):
                    self.note_submitted(run)
                self.to_server.append(("submit", runs))
            if given_up:
                self.to_server.append(("give up", given_up))
        assert self.flow.in_flight_messages <= SMALL.in_flight_messages_max

    def note_submitted(self, run: list[Any]) -> None:
        assert not self.told_so & set(run[4]), "it was given up, and is sent"
        self.submitted.update(run[4])

    @rule(seconds=st.sampled_from([0.5, 1.0, 5.0]))
    def tick(self, seconds: float) -> None:
        self.now += seconds
        self.deadlines.expire(self.now)
        self.flow.retry(self.now)

    @invariant()
    def what_was_given_up_is_remembered(self) -> None:
        given_up = [body for posted in self.posted.values() for body, caller in posted if isinstance(caller.outcome, GivenUp)]
        self.told_so.update(body for body in given_up if body != TOO_LARGE)  # All oversized messages share one body.

    # ------------------------------------------------------------------ the network and the server

    def open(self) -> None:
        self.flow.opened(self.now, self.server.epoch)

    @precondition(lambda self: self.to_server)
    @rule(lose=st.integers(0, 9))
    def serve(self, lose: int) -> None:
        kind, items = self.to_server.pop(0)
        if lose == 9:
            return
        refusals: list[list[Any]] = []
        for mixed in [item for item in items if len(item) == 4]:
            items = [item for item in items if item is not mixed] + self.take_mixed(mixed)
        for item in items:
            session, sender_id, first_n = item[:3]
            for n, body in enumerate(item[4] if kind == "submit" else [None], first_n):
                refused = self.server.take(session, sender_id, n, body, item[7] if item[7:] else None)
                if refused is None:
                    self.awaited.append((len(self.server.log), [session, sender_id, n]))
                else:
                    refusals.append([session, sender_id, n, 1, refused[0], "refused", refused[1]])
        if refusals:
            self.to_client.append(("refused", self.server.epoch, refusals))
        self.answer()

    def take_mixed(self, mixed: list[Any]) -> list[list[Any]]:
        """Store a mixed run whole, for one ack, if all of it is new. Otherwise return its runs."""
        server, runs, before = self.server, [*single_runs([mixed])], len(self.server.log)
        for session, sender_id, n, _, [body], _, _, after in runs:
            server.take(session, sender_id, n, body, after)
        if len(server.log) < before + len(runs):
            del server.log[before:]
            return runs
        (session, *first), (_, *last) = runs[0][:3], runs[-1][:3]
        self.awaited.append((len(server.log), [session, *map(list, zip(first, last, strict=True)), len(runs)]))
        return []

    @rule(count=st.integers(1, 10))
    def commit(self, count: int) -> None:
        self.server.committed = min(self.server.committed + count, len(self.server.log))
        self.answer()

    def answer(self) -> None:
        ready = [ack for upto, ack in self.awaited if upto <= self.server.committed]
        self.awaited = [(upto, ack) for upto, ack in self.awaited if upto > self.server.committed]
        runs = [[*ack, 1, self.server.seq(*ack), False] for ack in ready if len(ack) == 3]
        runs += [[*ack, self.server.seq(ack[0], ack[1][0], ack[2][0]), False] for ack in ready if len(ack) == 4]
        if runs:
            self.to_client.append(("acked", self.server.epoch, runs))

    @rule(fates=st.lists(FATES, min_size=1, max_size=4), commits=st.integers(0, 4))
    def go_on(self, fates: list[str], commits: int) -> None:
        """Run the normal path, so that faults encounter messages in every state."""
        self.save()
        self.finish_commits()
        self.pump()
        while len(self.to_server) > len(fates) % 2:
            self.serve(lose=0)
        self.commit(commits)
        for fate in fates:
            if self.to_client:
                self.hear(fate)

    @precondition(lambda self: self.to_client)
    @rule(fate=FATES)
    def hear(self, fate: str) -> None:
        answer = self.to_client.pop(0)
        if fate == "late" and answer[0] == "acked" and self.to_client and self.to_client[0][0] == "acked":
            answer, self.to_client[0] = self.to_client[0], answer
        for _ in range({"twice": 2, "never": 0}.get(fate, 1)):
            self.take_answer(*answer)

    def take_answer(self, kind: str, epoch: int, runs: list[Any]) -> None:
        if kind == "acked":
            self.flow.acked(self.now, epoch, 3, runs)
        else:
            assert self.flow.refused(self.now, epoch, runs) is False

    @rule(overloaded=st.booleans())
    def load(self, overloaded: bool) -> None:
        self.server.overloaded = overloaded

    @rule(crash=st.booleans())
    def lose_the_connection(self, crash: bool) -> None:
        self.disconnect(crash)
        self.open()

    def disconnect(self, crash: bool) -> None:
        self.flow.closed()
        self.to_server, self.to_client, self.awaited = [], [], []
        if crash:
            self.server.epoch += 1
            del self.server.log[self.server.committed :]

    # ------------------------------------------------------------------ invariants

    @invariant()
    def accounts_agree(self) -> None:
        queues = self.outbox.queues.values()
        sizes = {queue: [message.size_bytes for message in messages_in(queue.fields)] for queue in queues}
        assert self.outbox.messages == sum(map(len, sizes.values()))
        assert self.outbox.bytes == sum(map(sum, sizes.values()))
        assert self.flow.in_flight_messages == sum(queue.sent for queue in queues)
        assert self.flow.in_flight_bytes == sum(sum(sizes[queue][: queue.sent]) for queue in queues)
        assert not any(numbering.stopped for numbering in self.outbox.numberings.values()), "there is no loss here"
        for queue in queues:
            assert 0 <= queue.sent <= queue.saved <= queue.messages
            assert not queue.conflicted, "there is no copied outbox here"

    def calm(self) -> None:
        """Stop injecting faults, and check that every message settles within a bounded number of rounds."""
        self.server.overloaded = False
        self.disconnect(crash=False)
        self.open()
        for _ in range(300):
            self.save()
            self.finish_commits()
            self.pump()
            while self.to_server:
                self.serve(lose=0)
            self.commit(1000)
            while self.to_client:
                self.take_answer(*self.to_client.pop(0))
            if not self.outbox.messages:
                return
            self.tick(1.0)
        raise AssertionError(f"{self.outbox.messages} messages never got an outcome")

    def finish_commits(self) -> None:
        """Do nothing, because a memory outbox has no commits."""

    def teardown(self) -> None:
        self.calm()
        for session in {session for session, _ in QUEUES}:
            places = [self.order.index(body) for name, _, _, body in self.server.log if name == session and body]
            assert places == sorted(places), "not in the posted order (G4)"
        for (session, sender), posted in self.posted.items():
            stored = [body for s, i, _, body in self.server.log if s == session and i.startswith(f"{sender}/") and body]
            wanted = [body for body, _ in posted if body != TOO_LARGE and (body not in self.may_end or body in stored)]
            assert stored == wanted, "lost, twice, or out of order (G4, G5)"
            for body, caller in posted:
                if isinstance(caller.outcome, Ack):
                    ack = caller.outcome
                    assert self.server.seq(ack.session, ack.sender_id, ack.n) == ack.seq
                    assert self.server.numbers(ack.session, ack.sender_id)[ack.n] == body
                elif body == TOO_LARGE:
                    assert caller.cancelled or isinstance(caller.outcome, MessageTooLarge | GivenUp)
                elif isinstance(caller.outcome, GivenUp):
                    assert body in self.may_end
                    assert caller.outcome.may_be_stored or body not in stored, "0 copies means 0 copies (G8)"
                else:
                    assert caller.cancelled


class Disk:
    """A model of the outbox file's tables."""

    def __init__(self, outbox_id: str) -> None:
        self.outbox_id = outbox_id
        self.queues: dict[tuple[str, str, str], tuple[int, int]] = {}
        self.batches: dict[int, list[Any]] = {}
        self.given_up: set[tuple[str, str, str, int]] = set()

    def apply(self, commit: OutboxCommit) -> None:
        if commit.batch_id:
            assert commit.batch_id not in self.batches
            self.batches[commit.batch_id] = [[*run[:4], list(run[4]), list(run[5]), *map(list, run[6:])] for run in commit.runs]
        for session, sender, outbox_id, next_n, retired in commit.queues:
            self.queues[(session, sender, outbox_id)] = (next_n, retired)
        for number in commit.delete:
            self.batches.pop(number, None)
        self.given_up |= set(commit.given_up)
        for *queue, below in commit.settled:
            self.given_up = {row for row in self.given_up if list(row[:3]) != queue or row[3] >= below}
        if commit.forget_retired:
            self.queues = {name: row for name, row in self.queues.items() if not row[1]}
        self.outbox_id = commit.outbox_id or self.outbox_id

    def stored(self) -> OutboxContents:
        rows = [(*name, *row) for name, row in self.queues.items()]
        return OutboxContents(self.outbox_id, rows, sorted(self.batches.items()), tuple(self.given_up))


def last_numbers(outbox: Outbox) -> dict[tuple[str, str], int]:
    return {name: numbering.last_n for name, numbering in outbox.numberings.items() if numbering.last_n}


class FileMachine(MemoryMachine):
    """An outbox in a file, where commits are asynchronous and the process can be killed at any moment (G10)."""

    def __init__(self) -> None:
        self.disk = Disk("f" * 32)
        self.commits: list[OutboxCommit] = []
        super().__init__()

    def new_outbox(self) -> Outbox:
        outbox = FileOutbox(SMALL, lambda: next(self.ids), lambda: None, self.commits.append, lambda: None)
        outbox.restore("a.db", self.disk.stored())
        return outbox

    @precondition(lambda self: self.commits)
    @rule()
    def fsync(self) -> None:
        self.disk.apply(self.commits.pop(0))
        self.file.committed(None)

    @precondition(lambda self: self.commits)
    @rule(times=st.integers(1, 5))
    def fill_the_disk(self, times: int) -> None:
        """Fail a commit `times` times. From the fourth failure on, unsaved messages are refused (G8)."""
        for again in range(times):
            if again:
                self.file.retry()
            self.commits.pop(0)
            self.file.committed(OutboxDiskFull("no room"))
        for name, posted in self.posted.items():
            left = last_numbers(self.outbox).get(name, 0)
            assert all(caller.done() for _, caller in posted[left:]), "every dropped message reports an error"
            assert not self.submitted & {body for body, _ in posted[left:] if body != TOO_LARGE}, "a refused message was sent"
            del posted[left:]

    @precondition(lambda self: self.file.disk_tries and not self.commits)
    @rule()
    def try_the_disk_again(self) -> None:
        self.file.retry()

    @rule()
    def tidy(self) -> None:
        self.file.tidy()

    @property
    def file(self) -> FileOutbox:
        assert isinstance(self.outbox, FileOutbox)
        return self.outbox

    @rule(commit_was_done=st.booleans())
    def kill_the_client(self, commit_was_done: bool) -> None:
        saved = {name: one.first_n - 1 for name, one in self.outbox.numberings.items()}
        for queue in self.outbox.queues.values():
            saved |= {(queue.session, one.numbering.sender): one.n for one in messages_in(queue.fields)[: queue.saved]}
        if self.commits and commit_was_done:
            self.disk.apply(self.commits[0])
        self.commits.clear()
        self.disconnect(crash=False)
        self.outbox = self.new_outbox()
        self.connect_parts()
        self.open()
        for name, posted in self.posted.items():
            last_n = last_numbers(self.outbox).get(name, 0)
            assert last_n >= saved.get(name, 0), "a saved message is missing (G10)"
            del posted[last_n:]  # These were never saved or submitted, so no guarantee covers them.
            for _, caller in posted:
                caller.cancelled = caller.cancelled or caller.outcome is None  # The caller's process is dead.

    def finish_commits(self) -> None:
        if self.file.disk_tries and not self.commits:
            self.file.retry()
        while self.commits:
            self.fsync()

    def calm(self) -> None:
        super().calm()
        self.finish_commits()
        self.tidy()
        self.finish_commits()
        assert self.disk.given_up == set(), "all given-up numbers are settled"
        assert self.disk.batches == {}, "everything has its outcome, so nothing is left to be sent again"
        assert last_numbers(self.new_outbox()) == last_numbers(self.outbox), "the numbering continues after reopening"


TestOutboxInMemory = MemoryMachine.TestCase
TestOutboxInMemory.settings = settings(max_examples=examples(100), stateful_step_count=50)
TestOutboxInFile = FileMachine.TestCase
TestOutboxInFile.settings = settings(max_examples=examples(100), stateful_step_count=50)
