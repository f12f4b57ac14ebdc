"""Random histories of both outboxes, against models of the logs and of the file.

No message may be lost, duplicated or reordered, each gets one true outcome, and the file has each one that was reported as
saved.
"""

import random

import pytest

from fake_session_actor import Cluster, FakeSessionActor
from outbox_harness import Caller, MemoryFile, fresh_id
from sizes import examples
from trilogue import wire
from trilogue.actors.protocol.errors import GivenUp, OutboxDiskFull, PostsFailed, SessionClosed
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import OUTBOX_DISK_TRIES, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.bulk_input import read_messages
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.parcels import Attachment

SMALL = Limits(
    body_bytes_max=400, turn_runs_max=3, submit_bytes_max=1000, in_flight_messages_max=8, in_flight_bytes_max=2000,
    outbox_commit_bytes_max=600, lanes_max=3,
)  # fmt: skip
SESSIONS = ["red", "red", "blue", "green", "grey", "closed"]
SENDERS = ["ann", "bob"]
WEIGHTS = {
    "post": 8, "post_many": 3, "send": 4, "attach": 1, "write_attachment": 2, "expire": 2, "cancel": 2, "flush": 1, "pump": 12,
    "serve": 12, "hear": 12, "tick": 3, "disconnect": 1, "pause": 1, "spoil": 1, "divide": 0.2, "yield_to_others": 0.5,
}  # fmt: skip
FILE_WEIGHTS = {"commit": 12, "fill_disk": 0.7, "tidy": 2, "kill": 1, "when_saved": 2}


class History:
    def __init__(self, seed, has_file):
        self.rng = random.Random(seed)
        self.file = MemoryFile() if has_file else None
        self.now = 0.0
        self.cluster = Cluster(self.rng.choice([1, 2]))
        self.layout = Layout(self.cluster.partitions)
        self.posted = {}  # For each body, in order: its session, its caller, and its position in a `post_many`.
        self.may_end = set()  # The bodies that had a deadline or were cancelled.
        self.orphans = set()  # The bodies whose process was killed before their outcome.
        self.saved = set()
        self.submitted = set()
        self.refused = set()  # The bodies that a full disk may have refused.
        self.flushes = []
        self.start()

    def start(self):
        self.outbox = self.file.open(SMALL) if self.file else Outbox(SMALL, fresh_id, lambda: None)
        self.written = set()
        self.outbox.prepare = lambda message, _: message.body in self.written
        self.deadlines = Deadlines(self.outbox)
        self.connect()

    def connect(self):
        self.outbox.route(*self.layout)
        self.logs = {log: FakeSessionActor(self.cluster, partition) for partition, log in enumerate(self.layout.logs)}
        self.requests, self.responses = [], []
        for log, actor in self.logs.items():
            actor.refuse = lambda session, *_: (Code.CLOSED, "closed", 0) if session == "closed" else None
            flow = self.outbox.flow(log)
            flow.submit_now = lambda flow=flow: self.submit(flow, flow.take_alone(self.now))
            flow.closed()
            flow.opened(self.now, 1)

    # ------------------------------------------------------------------ the program

    def new_message(self, caller, position=None):
        body = b"%d " % len(self.posted) + bytes(self.rng.choice([0, 0, 200]))
        self.posted[body] = (session := self.rng.choice(SESSIONS)), caller, position
        return session, body

    def post(self, awaited=False):
        self.outbox.enqueue(*self.new_message(caller := Caller()), self.rng.choice(SENDERS), caller, 0, awaited=awaited)

    def send(self):
        self.post(awaited=True)

    def post_many(self):
        caller, size = Caller(), self.rng.randint(1, 9)
        pairs = [self.new_message(caller, position) for position in range(size)]
        many = read_messages(pairs, self.rng.choices(SENDERS, k=size), None, None, SMALL)
        self.outbox.enqueue_many(self.outbox.check_names(many), caller, 0, is_urgent=self.rng.random() < 0.2)

    def attach(self):
        self.outbox.enqueue_attached(Attachment("shop", [b"x"]), *self.new_message(caller := Caller()), "ann", caller, 0, None)

    def write_attachment(self):
        self.written |= {body for body in self.posted if self.rng.random() < 0.5}

    def expire(self):
        self.post()
        self.may_end.add([*self.posted][-1])
        ticket = self.outbox.last_ticket
        self.deadlines.watch(range(ticket, ticket + 1), self.now + self.rng.choice([0.5, 2.0]), 1.0)

    def cancel(self):
        for _, caller, _ in [*self.posted.values()][-self.rng.randint(1, 6) :][:1]:
            if self.deadlines.cancel(caller):
                self.may_end |= {body for body, (_, own, _) in self.posted.items() if own is caller}

    def flush(self):
        self.outbox.flush(waiter := Caller())
        self.flushes.append((waiter, [caller for body, (_, caller, _) in self.posted.items() if body not in self.orphans]))

    def yield_to_others(self):
        self.outbox.window.is_on = not self.outbox.window.is_on
        self.outbox.window.size_bytes = 1024

    def tick(self):
        self.now += self.rng.choice([0.5, 1.0, 5.0])
        self.deadlines.expire(self.now)
        for flow in self.outbox.flows.values():
            flow.retry(self.now)

    # ------------------------------------------------------------------ the network and the logs

    def submit(self, flow, submit):
        if submit is not None:
            assert len(submit.batch) <= SMALL.turn_runs_max
            for n, body in zip(submit.batch.numbers(submit.batch.ns), submit.batch.bodies, strict=True):
                if body and isinstance(self.outcome_of(body), GivenUp):
                    assert n in {skipped for _, _, skipped in self.cluster.skips}, "it was given up, and may be stored now"
            assert self.file is None or {*submit.batch.bodies} <= {b"", *self.file.bodies}, "it is not saved"
            self.submitted.update(submit.batch.bodies)
            self.requests.append((flow, submit))
        return submit is not None

    def pump(self):
        self.outbox.save()
        for flow in self.outbox.flows.values():
            while flow.waiting and self.submit(flow, flow.take(self.now)):
                assert flow.in_flight_messages <= SMALL.in_flight_messages_max + 2

    def serve(self, faults=0.15):
        if self.requests:
            flow, submit = self.requests.pop(0)
            if (fate := self.rng.random()) > faults:
                self.responses.append((flow, self.logs[flow.log].response_to(submit)))
            elif fate < faults / 2:
                self.responses.append((flow, wire.Refused(submit.id, 1, Code.OVERLOADED, "later")))

    def hear(self, faults=0.15):
        if self.responses:
            flow, response = self.responses.pop(-(self.rng.random() < faults))
            for _ in range(self.rng.choice([0, 2]) if self.rng.random() < faults else 1):
                (flow.acked if isinstance(response, wire.Acked) else flow.refused)(self.now, response)

    def disconnect(self):
        self.connect()

    def pause(self):
        flow = self.rng.choice([*self.outbox.flows.values()])
        flow.paused() if flow.is_open else flow.opened(self.now, 1)

    def spoil(self):
        """Let a writer have seen a conflict, as if a copy of the outbox had caused one."""
        for flow, submit in self.requests[:1]:
            self.logs[flow.log].spoiled.add(submit.secret)

    def divide(self):
        if self.layout.partitions < 8:
            self.cluster.partitions *= 2
            self.layout = Layout(self.cluster.partitions, self.layout.generation + 1)
            self.connect()

    # ------------------------------------------------------------------ the file

    def commit(self):
        self.outbox.save()
        if self.file.in_flight is not None:
            self.file.commit()

    def fill_disk(self):
        for _ in range(self.rng.randint(1, 5)):
            if self.file.in_flight is not None:
                self.file.commit(OutboxDiskFull("no room"))
                if self.outbox.disk_tries >= OUTBOX_DISK_TRIES:
                    self.refused |= self.posted.keys() - self.saved - {*self.file.bodies}
                if self.rng.random() < 0.3:
                    self.cancel()
                self.outbox.retry()

    def tidy(self):
        self.rng.choice([self.outbox.tidy, self.outbox.prune])()

    def when_saved(self):
        bodies = {body for body in self.posted if body not in self.orphans}
        self.outbox.when_saved(lambda error: error or self.saved.update(bodies))

    def kill(self):
        if self.file.in_flight is not None and self.rng.random() < 0.5:
            self.file.apply()
        self.orphans |= {body for body in self.posted if self.outcome_of(body) is None}
        self.flushes = []
        self.start()

    # ------------------------------------------------------------------ the checks

    def outcome_of(self, body):
        _, caller, position = self.posted[body]
        if isinstance(outcome := caller.outcome, PostsFailed):
            return outcome.errors.get(position) or outcome.acks[position]
        return outcome if position is None or outcome is None else outcome[position]

    def run(self, steps):
        weights = WEIGHTS | (FILE_WEIGHTS if self.file else {})
        for name in self.rng.choices([*weights], [*weights.values()], k=steps):
            getattr(self, name)()
            assert all(caller.done() for waiter, callers in self.flushes if waiter.done() for caller in callers)
        self.written = self.posted
        self.connect()
        for _ in range(500):
            if self.file:
                self.outbox.tidy(is_closing=True)
                self.file.commit_all()
            if not self.outbox.messages:
                return self.check()
            self.pump()
            while self.requests:
                self.serve(faults=-1)
                self.hear(faults=-1)
        raise AssertionError(f"{self.outbox.messages} messages never got an outcome")

    def check(self):
        outbox = self.outbox
        assert (outbox.bytes, outbox.refusals, outbox.attachments) == (0, {}, {})
        assert not any(flow.in_flight_messages or flow.in_flight_bytes or flow.busy for flow in outbox.flows.values())
        assert all(waiter.done() for waiter, _ in self.flushes)
        assert self.file is None or (self.file.batches, self.file.attachments, outbox.idle) == ({}, {}, True)
        stored = {body for session in SESSIONS for body in self.cluster.bodies(session)}
        for session in SESSIONS:
            expected = [body for body, (own, _, _) in self.posted.items() if own == session and body in stored]
            assert self.cluster.bodies(session) == expected, "twice, or out of order"
        for body, (session, _, _) in self.posted.items():
            match self.outcome_of(body):
                case Ack() as ack:
                    assert (ack.session, *self.cluster.sessions[session][ack.seq - 1]) == (session, ack.sender_id, ack.n, body)
                    assert not ack.duplicate
                case GivenUp() as error:
                    assert body in self.may_end
                    assert error.may_be_stored or body not in stored
                case OutboxDiskFull():
                    assert body not in self.submitted
                case SessionClosed():
                    assert session == "closed"
                case other:
                    assert (other, body in self.orphans) == (None, True)
                    is_refused = session == "closed" or body in self.may_end or body in self.refused
                    assert body in stored or body not in self.saved or is_refused, "a saved message is lost"


@pytest.mark.guarantee("G4", "G5", "G8", "G10")
@pytest.mark.parametrize("has_file", [False, True], ids=["memory", "file"])
def test_each_message_is_stored_once_and_in_order_or_has_a_true_error(has_file):
    for seed in range(examples(20)):
        try:
            History(seed, has_file).run(200)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
