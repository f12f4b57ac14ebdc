"""Whatever the real sequencer, compactor, folding and division leave behind verifies, and planted damage in it does not.

Stores compact their segments at different times, and a backup keeps old pieces. So `verify` may meet each frame in any of the
forms that it has ever had, and these tests mix those forms at random.
"""

import random
from collections import defaultdict
from functools import cached_property

import pytest

from folding_stores import Log, Store
from sizes import full_size
from trilogue import wire
from trilogue.actors.protocol.format.compacted_frame import header_of, items_of, with_records
from trilogue.actors.protocol.format.folds import ChainFollower, expanded, span_of
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.inherited_frames import ChildFilter
from trilogue.actors.protocol.format.records import (
    ALIAS,
    BODIES,
    EXPIRY,
    FIRST_N,
    FIRST_SEQ,
    FLOOR,
    FOLD,
    GONE,
    JUMPS,
    KEYED,
    KEYS,
    KIND,
    RUN,
    SESSION,
    STORED_AT_US,
    TRIM,
    ClockJumps,
    Expiry,
    ExpiryRule,
    LowWatermark,
    Properties,
    TrimRecord,
)
from trilogue.actors.protocol.ids import RELAYED, sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.mutations import APPEND, CREATE, DELETE, REPLACE, Mutation, number_of
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, Origin, PlacedMessage, Placement
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import LogRecordEvent, LookupResultEvent, StoredSessionState
from trilogue.actors.protocol.timing.log_clock import ago
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trimmed_store import LOG_ID, SMALL

PLANTED_SEED = 2
HOUR_US = 3_600_000_000
SESSIONS = ["room-1", "room-2", "room-" + "long" * 50, "last-1", "kept"]
SENDERS = ["ann", "bob"]
PRODUCER = "web/" + RELAYED.ljust(32, "0")
WRITER = sender_id_of("dan", SHARED_ID)
WEIGHTS = {
    "send": 20, "send_with_keys": 30, "abandon": 2, "edit": 3, "erase": 6, "trim": 2, "delete": 3, "clear": 2, "close": 1,
    "write": 8, "append_batch": 2, "import_": 2, "move": 2,
}  # fmt: skip


class History:
    """Random requests to a real sequencer. Two real stores keep its frames."""

    def __init__(self, seed, new_store):
        self.rng = random.Random(seed)
        self.log = Log([new_store(), new_store()], seed)
        self.sequencer = Sequencer(0, 1, SMALL)
        self.sequencer.uncached_names.page_read([], None)  # The log is new, so no session needs a lookup.
        self.now_us = 1
        self.jumps = []
        self.last_n = defaultdict(int)
        self.epochs = 0
        self.written = []  # Each frame as it was written.
        self.forms = []  # What a store has held at some time.
        for _ in range(8):
            self.live()

    def commit(self):
        while self.sequencer.queue:
            self.append(self.sequencer.cut_frame(self.log.last + 1))
            self.sequencer.committed(self.log.last)

    def append(self, records=()):
        self.log.append(*records)
        self.written += self.log.stores[0].frames(self.log.last, self.log.last)

    def live(self):
        rng = self.rng
        for _ in range(rng.choice([10, 60])):
            self.now_us += rng.choice([1, 1, 1, HOUR_US])
            session = rng.choice(SESSIONS[: rng.choice([1, 5])])
            getattr(self, rng.choices([*WEIGHTS], [*WEIGHTS.values()])[0])(session)
            if rng.random() < 0.8:
                self.commit()
            if rng.random() < 0.05:
                self.compact()
        self.commit()
        self.now_us += rng.choice([1, 12, 25]) * HOUR_US
        rng.choice([self.expire, self.expire, self.jump, self.commit])()
        self.fold()
        self.compact()

    def compact(self):
        store = self.rng.choice(self.log.stores)
        self.commit()
        store.journal.close_segment(len(store.journal.closed_segments()) + 1)
        self.append()
        store.settle()
        self.forms.append(store.frames(1, self.log.last))

    def note(self, record):
        self.sequencer.handle(LogRecordEvent(None, record))
        self.commit()

    def expire(self):
        upto = max(1, self.log.last - self.rng.choice([0, 20]))
        rules = [ExpiryRule("last-*", upto, self.rng.choice([1, 3])), ExpiryRule("room-*", upto)][: self.rng.choice([1, 2])]
        self.note(LowWatermark(FLOOR, upto, self.now_us) if self.rng.random() < 0.1 else Expiry(EXPIRY, rules, self.now_us))

    def jump(self):
        self.jumps.append((self.now_us, self.now_us + 1000 * HOUR_US))
        self.now_us += 1000 * HOUR_US
        self.note(ClockJumps(JUMPS, tuple(self.jumps), self.now_us))

    def fold(self):
        store = self.rng.choice(self.log.stores)
        start = ""
        while start is not None:
            folds, start = store.ask(wire.Folds(start, ago(self.jumps, self.now_us, 24 * HOUR_US)), self.log.last)
            for fold in folds:
                self.note(fold._replace(stored_at_us=self.now_us))

    def look(self, session):
        effects = self.sequencer.mutate(None, Mutation(session), self.now_us)
        if not effects:  # The response waits for the session's records.
            self.commit()
            effects = self.sequencer.mutate(None, Mutation(session), self.now_us)
        return effects[0].answer

    def submit(self, session, bodies, keys=None, given_up=()):
        sender = self.rng.choice(SENDERS)
        batch = wire.Batch(session, sender, "", self.last_n[sender] + 3, 0, 0, 1, bodies, keys)
        self.last_n[sender] += 2 + len(bodies)
        for lookup in self.sequencer.submit(sender, wire.Submit(self.last_n[sender], batch, sender, 0, given_up), self.now_us):
            self.sequencer.handle(LookupResultEvent(lookup.asked, [StoredSessionState(0, {}, False)], self.now_us))

    def send(self, session):
        self.submit(session, [bytes(2000)] * self.rng.choice([1, 3]))

    def send_with_keys(self, session):
        keys = self.rng.choices("abcde", k=self.rng.choice([1, 1, 3]))
        self.submit(session, [key.encode() * 2000 for key in keys], keys)

    def write(self, session):
        """Unlike a stream's numbers, those of `write` have no gaps."""
        if not self.look(session).properties.closed:
            self.last_n[session] += 1
            self.sequencer.write(None, [[session, WRITER, self.last_n[session], [1], [bytes(2000)]]], self.now_us)

    def abandon(self, session):
        self.submit(session, [b""], given_up=[0])

    def mutate(self, session, action, **fields):
        self.epochs += 1
        self.sequencer.mutate(None, Mutation(session, action, PRODUCER, number_of(self.epochs, 0), **fields), self.now_us)

    def some_seq(self, session):
        return max(1, self.look(session).head - self.rng.choice([0, 1, 5, 20]))

    def edit(self, session):
        self.mutate(session, REPLACE, seq=self.some_seq(session), body=b"new", of_anyone=True)

    def erase(self, session):
        self.mutate(session, REPLACE, seq=self.some_seq(session), of_anyone=True)

    def trim(self, session):
        self.note(TrimRecord(TRIM, session, self.some_seq(session), self.now_us))

    def delete(self, session):
        self.mutate(session, DELETE)

    def clear(self, session):
        self.mutate(session, DELETE, seq=self.some_seq(session))

    def close(self, session):
        self.mutate(session, self.rng.choice([APPEND, CREATE]), closes=True, content_type="text/plain")
        if self.rng.random() < 0.8:
            self.delete(session)

    def append_batch(self, session):
        self.mutate(session, APPEND, batch=[[bytes(900), b""]] * 3)

    def import_(self, session):
        self.epochs += 1
        head = self.look(session).head
        messages = [PlacedMessage(f"cy/{3:032x}", 1, self.rng.choice([bytes(900), None]), b"") for _ in range(3)]
        placement = Placement(session, f"{self.epochs}{PRODUCER}", head, head + 1 if head else 7, messages)
        self.sequencer.place(None, placement, self.now_us)

    def move(self, session):
        """Place what a later round of a move may bring: skipped seqs, a deletion and a higher revision."""
        self.epochs += 1
        now = self.look(session)
        first_seq = now.head + self.rng.choice([1, 1, 5])
        after = self.rng.choice([0, self.rng.randrange(first_seq), first_seq - 1])
        theirs = Properties("", False, after, now.properties.life + self.rng.randrange(2), now.properties.revision + 3)
        messages = [PlacedMessage(f"cy/{3:032x}", 1, self.rng.choice([bytes(900), None]), b"")] * self.rng.choice([0, 3])
        marker, moved = (sender_id_of(IMPORT_SENDER, f"{RELAYED}{2 * self.epochs + k:020x}") for k in range(2))
        placement = Placement(session, marker, now.head, first_seq, messages, Origin(theirs, [moved]))
        self.sequencer.place(None, placement, self.now_us)

    @cached_property
    def copies(self):
        """Whole logs: each form that a store has held, continued by the frames that were written later."""
        return [form + self.written[header_of(form[-1], len(form[-1])).index :] for form in self.forms]

    def mixed(self):
        """Return one log that changes from form to form at random frames, as a backup may."""
        copies = [[(header_of(frame, len(frame)), frame) for frame in copy] for copy in self.copies]
        chain = ChainFollower()
        frames = []
        while chain.index < self.log.last:
            later = [frame for header, frame in self.rng.choice(copies) if header.index > chain.index]
            frames += [chain.take(frame, self.log.last) for frame in later[: self.rng.choice([1, 5, 40])]]
        return frames


def inherited(frames, partition):
    """Return the log of one of two children."""
    child = ChildFilter(Layout(2, 1), partition)
    log = []
    crc = 0
    for frame in frames:
        header = header_of(frame, len(frame))
        for index in range(header.first, header.index + 1):
            payload, count = child.inherit(expanded(span_of(frame), index), 0) if header.is_span else child.inherit(frame)
            place = {"log_id": LOG_ID, "partition": partition, "epoch": 1, "index": index, "prev_crc": crc}
            copied, crc = encode_frame(**place, count=count, committed_upto=index - 1, payload=payload)
            log.append(copied)
    return log


def problems_of(copies, rng, partition=0, partitions=1):
    """Check the copies of a log. They deliver their pages in a random order, as running stores do."""
    findings = Findings()
    left = {str(number): [*frames] for number, frames in enumerate(copies)}
    checker = PartitionChecker(partition, partitions, dict.fromkeys(left, 1), LOG_ID, SMALL.frame_bytes_max, findings)
    while names := [name for name, frames in left.items() if frames]:
        name = rng.choice(names)
        count = rng.choice([1, 7, 50])
        checker.take(name, left[name][:count])
        del left[name][:count]
    checker.finish(header_of(copies[0][-1], SMALL.frame_bytes_max).index)
    return findings.problems


@pytest.fixture
def new_store(tmp_path):
    stores = []

    def make():
        stores.append(Store(tmp_path / f"store-{len(stores)}"))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("seed", [0, *map(full_size, range(1, 60))])
def test_every_mix_of_the_forms_of_a_healthy_log_verifies(new_store, seed):
    history = History(seed, new_store)
    rng = history.rng
    for copy in history.copies[-3:]:
        assert problems_of([copy], rng) == []
    for _ in range(4):
        assert problems_of(rng.sample(history.copies, 3), rng) == []
        assert problems_of([mixed := history.mixed()], rng) == []
        for partition in (0, 1):
            assert problems_of([inherited(mixed, partition)], rng, partition, 2) == []


def changed(frames, change, is_wanted):
    """Return the log with the records `change(item)` in place of the last wanted record. Its CRCs stay valid."""
    for at in reversed(range(len(frames))):
        items = [item for item, _, _ in items_of(frames[at])]
        if (k := max((k for k, item in enumerate(items) if is_wanted(item)), default=None)) is not None:
            items[k : k + 1] = change(items[k])
            return [*frames[:at], with_records(frames[at], items), *frames[at + 1 :]]
    raise AssertionError("the log has no such record")


def with_item(position, value):
    return lambda item: [[*item[:position], value(item[position]), *item[position + 1 :]]]


def of_kind(kind):
    return lambda item: item[KIND] == kind


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("seed", [PLANTED_SEED, *map(full_size, range(100, 110))])
def test_damage_is_found_in_a_log_that_is_compacted_and_folded(new_store, seed):
    history = History(seed, new_store)
    history.delete("room-1")  # It may be closed.
    for key in ("first", "first", "second"):
        history.submit("room-1", [b"x"], [key])
    history.write("room-1")
    history.commit()
    healthy = history.mixed()
    assert problems_of([healthy], history.rng) == []
    planted = {
        "seq-gap": changed(healthy, with_item(FIRST_SEQ, lambda seq: seq + 1), of_kind(RUN)),
        "seq-duplicate": changed(healthy, with_item(FIRST_SEQ, lambda seq: seq - 1), of_kind(RUN)),
        "n-gap": changed(healthy, with_item(FIRST_N, lambda n: n + 1), of_kind(RUN)),
        "n-duplicate": changed(healthy, lambda item: [item, item], of_kind(ALIAS)),
        "key-duplicate": changed(healthy, with_item(KEYS, lambda _: ["first"]), of_kind(KEYED)),
        "alias": changed(healthy, with_item(BODIES, lambda _: [b"y"]), lambda item: item[KEYS:] == [["first"]]),
        "gone": changed(healthy, lambda run: [[GONE, *run[SESSION : STORED_AT_US + 1], len(run[BODIES]), []]], of_kind(RUN)),
        "damaged": [*healthy[:5], healthy[5][:-9] + b"not whole", *healthy[6:]],
        "misplaced": healthy[:5] + healthy[6:],
    }
    for kind, frames in planted.items():
        assert kind in {problem.kind for problem in problems_of([frames], history.rng)}


def test_missing_records_are_reported_once_their_folds_are_lost(new_store):
    history = History(PLANTED_SEED, new_store)
    frames = history.copies[-1]
    assert problems_of([frames], history.rng) == []
    while any(item[KIND] == FOLD for frame in frames for item, _, _ in items_of(frame)):
        frames = changed(frames, lambda _: [], of_kind(FOLD))
    assert {"seq-gap", "n-gap"} <= {problem.kind for problem in problems_of([frames], history.rng)}
