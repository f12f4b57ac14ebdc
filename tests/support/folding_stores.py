"""Stores without networking that share one log, and a plain model of that log, for tests of folding."""

import random
from collections import defaultdict
from pathlib import Path

from raw_messages import received
from trilogue import wire
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import ALIAS, EDIT, EXPIRY, REVISED, RUN, SKIP, TRIM, count_of, pack_records
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.storage.store_state import RespondEffect, WriteFrame
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.reader import StoreReader
from trilogue.actors.store.write_queue import record_of
from trimmed_store import FILLER, LOG_ID, SMALL

NO_KEYS_US = 1 << 60


class Store:
    """A store's journal, state and reader. Background work happens only in `settle`."""

    def __init__(self, directory: Path, limits: Limits = SMALL) -> None:
        self.directory, self.limits = directory, limits
        directory.mkdir(exist_ok=True)
        self._open(summaries=True)

    def _open(self, *, summaries: bool) -> None:
        self.held = StoreContents(LOG_ID, self.limits)
        medium = FilesMedium(self.directory, self.limits.journal_file_bytes)
        identity = open_identity(medium, cluster="c", log_id=LOG_ID, fresh_store="a" * 32)
        self.journal = Journal.open(medium, identity, self.held.replay, summaries=summaries)
        self.indexes = IndexManager(self.directory, "mark", self.held.crc_at, self.limits)
        self.reader = StoreReader(self.journal, self.held, self.indexes, self._found_bad, self.limits)

    def _found_bad(self, partition, index, _problem) -> None:
        if self.held.found_bad(partition, index):
            self.reader.compactor.damaged.add(self.held.places[partition].at(index).segment)

    def close(self) -> None:
        for part in (self.reader, self.indexes, self.journal):
            part.close()

    def reopen(self, *, summaries: bool = True, index: bool = True) -> None:
        self.close()
        for path in () if index else self.directory.glob("index.db*"):
            path.unlink()
        self._open(summaries=summaries)

    def handle(self, event):
        """Apply a writer's request, and return the last item of the response."""
        effects = self.held.state.handle(event)
        writes = [one for one in effects if not isinstance(one, RespondEffect)]
        entries = [one.frame if isinstance(one, WriteFrame) else record_of(one) for one in writes]
        self.held.stored(writes, self.journal.append(entries) if entries else [])
        return effects[-1].message

    def ask(self, read, upto=0):
        for _ in range(100):
            try:
                return self.reader.reading(received(read.at(0, upto)))()
            except Unavailable as error:
                if "has indexed" not in str(error):
                    raise
        raise AssertionError("the index does not catch up")

    def settle(self) -> None:
        while self.reader.work_slice(busy=False, rest=True).more:
            pass

    def frames(self, first: int, last: int) -> list[bytes]:
        found = []
        while first <= last and (page := self.ask(wire.Frames(first, last))):
            found += page
            first = header_of(page[-1], len(page[-1])).index + 1
        return found

    def closed_bytes(self) -> int:
        return sum(map(self.journal.size_of, self.journal.closed_segments()))


class Log:
    """The writer of one log, which also keeps what every reader should see."""

    def __init__(self, stores: list[Store], seed: int = 0) -> None:
        self.stores = stores
        self.rng = random.Random(seed)
        self.last = self.crc = self.epoch = self.joins = 0
        self.rules = ()
        self.seqs = defaultdict(dict)  # (session, sender_id) -> {n: seq, or 0 for a skip}
        self.bodies = defaultdict(list)
        self.frame_of = defaultdict(list)
        self.trimmed = defaultdict(lambda: 1)
        self.revision = defaultdict(int)
        self.visible = []  # (frame, session, seq) for each message that a pattern reader counts
        self.take_over()

    def take_over(self) -> None:
        self.epoch += 1
        self.joins = 0
        for store in self.stores:
            store.handle(wire.Fence(0, self.epoch, FILLER[1], ""))

    def append(self, *records) -> None:
        frame, self.crc = encode_frame(
            log_id=LOG_ID,
            partition=0,
            epoch=self.epoch,
            index=self.last + 1,
            prev_crc=self.crc,
            count=count_of(records),
            committed_upto=self.last,
            payload=pack_records([*records]),
        )
        self.last += 1
        for store in self.stores:
            assert store.handle(wire.Append(0, self.epoch, FILLER[1], [frame])).crc == self.crc

    def run(self, session: str, sender_id: str, messages: int = 1, size: int = 600):
        numbers, bodies = self.seqs[session, sender_id], self.bodies[session]
        first_n, first_seq = len(numbers) + 1, len(bodies) + 1
        new = [f"{session} {first_seq + k} ".encode().ljust(size) for k in range(messages)]
        numbers.update((first_n + k, first_seq + k) for k in range(messages))
        bodies += new
        self.frame_of[session] += [self.last + 1] * messages
        if not session.startswith("$"):
            self.visible += [(self.last + 1, session, first_seq + k) for k in range(messages)]
        return RUN, session, sender_id, first_n, first_seq, self.last + 1, [1] * messages, new

    def skip(self, session: str, sender_id: str):
        numbers = self.seqs[session, sender_id]
        numbers[n := len(numbers) + 1] = 0
        return SKIP, session, sender_id, n, self.last + 1

    def alias(self, session: str, sender_id: str):
        numbers = self.seqs[session, sender_id]
        numbers[n := len(numbers) + 1] = seq = len(self.bodies[session])
        return ALIAS, session, sender_id, n, seq, self.last + 1, bytes(16)

    def edit(self, session: str, sender_id: str, body: bytes | None):
        """Return the records that replace or erase the session's last message."""
        seq, at_us = len(self.bodies[session]), self.last + 1
        self.revision[session] += 1
        self.bodies[session][-1] = body or b""
        revised = REVISED, session, ["", False, 0, 0, self.revision[session]], at_us
        return self.skip(session, sender_id), (EDIT, session, seq, self.revision[session], at_us, body), revised

    def trim(self, session: str, before: int):
        self.trimmed[session] = max(self.trimmed[session], before)
        return TRIM, session, before, self.last + 1

    def expire(self, upto: int) -> None:
        """Remove the messages of `room…` up to this frame, and all but the last of those of `$…`."""
        for session, frames in self.frame_of.items():
            old = sum(frame <= upto for frame in frames)
            before = old + 1 if session.startswith("room") else old if session.startswith("$") else 1
            self.trimmed[session] = max(self.trimmed[session], before)
        self.append((EXPIRY, [["$*", upto, 1], ["room*", upto, 0]], self.last + 1))

    def fold(self, store: Store) -> int:
        """Log the folds that the store proposes, and return their number."""
        start, logged = "", 0
        while start is not None:
            folds, start = store.ask(wire.Folds(start, NO_KEYS_US), self.last)
            if folds:
                self.append(*(fold._replace(stored_at_us=self.last + 1) for fold in folds))
            logged += len(folds)
        self.append()
        return logged

    def join(self, store: Store) -> None:
        self.joins += 1
        store.handle(wire.Join(0, self.epoch, FILLER[1], "", self.joins, self.last + 1, self.crc, []))
        if store not in self.stores:
            self.stores.append(store)
        self.append()

    def backfill(self, store: Store, sources: list[Store]) -> None:
        """Copy the store's missing frames, each time from a random source."""
        _, index, _ = store.held.state.lacks(0)
        while index:
            frames = self.rng.choice(sources).frames(max(1, index - self.rng.choice([0, 3, 40])), index)
            _, lacked, _ = store.handle(wire.Fill(0, self.epoch, FILLER[1], frames)).value
            assert lacked < index
            index = lacked
