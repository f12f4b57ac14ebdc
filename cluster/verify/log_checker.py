"""Checks one partition's frames on all of its stores against the guarantees: the pure part of `trilogue verify`.

It gets each store's frames in index order, and checks that:

- Each frame is intact, belongs to this log, continues the CRC chain and the epochs, and is the same on all stores.
- Each session is in its own partition. Its seqs, each sender's numbers and its revisions are 1, 2, 3 …, and a closed one gets
  no more messages. An import may raise a revision, and an HTTP producer's new epoch leaves a gap in its mutation numbers.
- Within its lifetime, an idempotency key belongs to one message of its session. An alias (a deduplicated send) refers to such a
  message and has the same body, as far as compaction has left the key and the digest. A deletion frees its keys, and may itself
  be folded: a fold of the key's first message then stands for it.
- Trimmed messages, of which a store keeps only the numbers, are covered by a trim record. Omitted records are covered by a fold
  (``protocol.format.folds``). Either may come after the checked frames, because the system keeps running. So once a frame has
  omitted records, seq 9 after seq 3 is a problem only if no fold turns up for 4 to 8.
- A session's folds follow each other without a gap, and agree with those that they supersede, and with each sender's first run.

It keeps all sessions, senders and unexpired keys in memory, and each frame's CRC until all stores have delivered that frame.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol import ids, layout
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.compacted_frame import header_of, payload_of_records
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.frames import Header
from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.idempotency_keys import ERASED_DIGEST, digest_of
from trilogue.actors.protocol.format.records import TrimmedRun
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER
from trilogue.actors.protocol.timing.log_clock import Times, ago

COMPARED_SENDERS_MAX: Final = 16
"""So many of a fold's senders are compared with the log, because each takes a pass over it."""


class UnfoldedGap(NamedTuple):
    """A gap that needs a fold of the session which reaches the seq `before`, and the sender's number `last_n`."""

    kind: str
    where: str
    text: str
    before: int = 0
    last_n: int = 0


class FoldChecker:
    """Checks one partition's folds. `report` gets the kind, the place and the text of each problem."""

    def __init__(self, report: Callable[[str, str, str], None]) -> None:
        self._report = report
        self.has_omissions = False
        self._gaps: dict[tuple[str, str], UnfoldedGap] = {}  # (session, sender_id or kind) -> the last gap
        self._newest: dict[str, record_format.Fold] = {}
        self._begins: defaultdict[str, dict[int, tuple[int, int, int, str]]] = defaultdict(dict)
        self._last_n: dict[tuple[str, str], int] = {}
        self._runs: dict[tuple[str, str], tuple[int, int]] = {}  # (session, sender_id) -> n and seq of a run that remains

    def omitted(self) -> None:
        """Note that a store has removed records."""
        self.has_omissions = True

    def gap(self, session: str, sender_id: str, gap: UnfoldedGap) -> None:
        """Note a gap in the numbers of a sender, or with "" in those of the session."""
        if self.has_omissions:
            key = session, sender_id or gap.kind
            self._gaps[key] = max(gap, self._gaps.get(key, gap), key=lambda one: (one.before, one.last_n))
        else:
            self._report(gap.kind, gap.where, gap.text)

    def is_in_gap(self, session: str, seq: int) -> bool:
        gap = self._gaps.get((session, "seq-gap"))
        return gap is not None and seq < gap.before

    def run(self, session: str, sender_id: str, n: int, seq: int) -> None:
        self._runs.setdefault((session, sender_id), (n, seq))

    def fold(self, where: str, fold: record_format.Fold) -> None:
        """Check a fold against the session's earlier folds and runs."""
        session = fold.session
        try:
            numbers = FoldedNumbers.of(fold)
        except ProtocolError as error:
            self._report("record", where, str(error))
            return
        for sender_id, n, seq in self._known_seqs(fold, numbers):
            found = [one.first_seq for one in numbers.originals(fold, sender_id, n, n) if isinstance(one, TrimmedRun)]
            if found != [seq]:
                text = f"sender {sender_id!r} in {session!r}: n {n} had seq {seq}, but is folded as {found}"
                self._report("fold", where, text)
        self._last_n.update(((session, one.sender_id), one.last_n) for one in numbers.senders)
        self._begins[session][fold.after_frame] = fold.first_seq, fold.upto_frame, fold.before, where
        self._newest[session] = fold

    def _known_seqs(self, fold: record_format.Fold, numbers: FoldedNumbers) -> Iterator[tuple[str, int, int]]:
        """Yield (sender_id, n, seq) for some messages that the fold must have."""
        earlier = self._newest.get(fold.session)
        superseded = FoldedNumbers.of(earlier) if earlier is not None and earlier.after_frame == fold.after_frame else None
        for sender_id, *_ in numbers.senders[:COMPARED_SENDERS_MAX]:
            n, seq = self._runs.pop((fold.session, sender_id), (0, 0))
            if fold.first_seq <= seq < fold.before:
                yield sender_id, n, seq
            if earlier is not None and superseded is not None and (n := self._last_n.get((fold.session, sender_id), 0)):
                runs = superseded.originals(earlier, sender_id, n, n)
                yield from ((sender_id, n, one.first_seq) for one in runs if isinstance(one, TrimmedRun))

    def problems(self) -> Iterator[UnfoldedGap]:
        """Yield what the folds so far do not account for."""
        for (session, sender_id), gap in self._gaps.items():
            fold = self._newest.get(session)
            if fold is None or fold.before < gap.before or self._last_n.get((session, sender_id), 0) < gap.last_n:
                yield gap
        for session, begins in self._begins.items():
            reached = 0, 1
            for after_frame, (first_seq, upto_frame, before, where) in sorted(begins.items()):
                if (after_frame, first_seq) != reached:
                    yield UnfoldedGap("fold", where, f"session {session!r}: the fold before seq {first_seq} is missing")
                reached = upto_frame, before


PROBLEMS_KEPT_MAX = 1_000


class Problem(NamedTuple):
    """One violation of the guarantees. `kind` is a single word that is stable across releases."""

    kind: str
    where: str
    text: str


@dataclass(slots=True)
class Findings:
    """Counts, notes and problems across all partitions. Only the first `PROBLEMS_KEPT_MAX` problems are kept."""

    problems: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    problem_count: int = 0
    frames: int = 0
    bytes: int = 0
    messages: int = 0
    skips: int = 0
    aliases: int = 0
    sessions: int = 0
    senders: int = 0

    def add(self, kind: str, where: str, text: str) -> None:
        self.problem_count += 1
        if len(self.problems) < PROBLEMS_KEPT_MAX:
            self.problems.append(Problem(kind, where, text))

    def report(self, seconds: float, **facts: Any) -> dict[str, Any]:
        """Return the object that `--json` prints, including the given `facts`."""
        problems = {"problem_count": self.problem_count, "problems": [problem._asdict() for problem in self.problems]}
        return {"ok": self.problem_count == 0, **facts, **problems, "notes": self.notes, "seconds": round(seconds, 3)}


@dataclass(slots=True)
class _Copy:
    """The checker's position in one store's log."""

    first: int
    index: int
    broken: bool  # True if the previous frame was not read, so the next `prev_crc` cannot be checked.
    crc: int = 0
    epoch: int = 0


class PartitionChecker:
    """Checks one partition. Pass each store's frames to `take` and `unreadable`. Then, while `misses_trims` is true, pass the
    later frames to `take_trims`. Finally call `finish`.

    `firsts` maps each store to the index of its first frame. At least one store must start at 1.
    """

    def __init__(
        self,
        partition: int,
        partitions: int,
        firsts: Mapping[str, int],
        log_id: int | None,
        frame_bytes_max: int,
        findings: Findings,
    ) -> None:
        self.partition = partition
        self._partitions = partitions
        self._copies = {store: _Copy(first, first - 1, broken=first > 1) for store, first in firsts.items()}
        self._log_id = log_id
        self._frame_bytes_max = frame_bytes_max
        self.findings = findings
        self._waiting: dict[int, dict[str, int | None]] = {}
        self._unsettled: list[int] = []  # The keys of `_waiting`, as a heap.
        self._read_upto = 0
        self._last_stored_at_us = 0
        self._folds = FoldChecker(findings.add)
        self._last_seq: dict[str, int] = {}
        self._last_n: dict[tuple[str, str], int] = {}
        self._properties: dict[str, record_format.Properties] = {}
        self._placed = "", ""  # The frame and the session of the last marker of an import.
        self._keys = KeyChecker(findings, self._folds)
        self._trims = TrimChecker(findings)

    def next_index(self, store: str) -> int:
        return self._copies[store].index + 1

    def take(self, store: str, frames: Sequence[bytes]) -> None:
        for frame in frames:
            self._take_one(store, frame)

    def unreadable(self, store: str, why: str) -> None:
        """Record that the next frame of `store` is damaged and cannot be read."""
        index = self.next_index(store)
        self.findings.add("damaged", self._where(store, index), why)
        self._step(store, index, None)

    @property
    def misses_trims(self) -> bool:
        """True if some deleted messages are not covered by any trim record or fold seen so far."""
        return bool(self._trims.uncovered()) or any(self._folds.problems())

    def take_trims(self, store: str, frames: Sequence[bytes]) -> None:
        """Look for trim records in frames that follow the checked frames. Nothing in these frames is checked."""
        for frame in frames:
            with contextlib.suppress(ProtocolError):
                index = header_of(frame, self._frame_bytes_max).index
                for record in map(record_format.unpack_record, record_format.unpack_items(payload_of_records(frame))):
                    if isinstance(record, record_format.LowWatermark | record_format.Expiry):
                        self._trims.retention_trim(self._where(store, index), index, record)
                    elif isinstance(record, record_format.TrimRecord):
                        self._trims.trim(record)
                    elif isinstance(record, record_format.Run | TrimmedRun):
                        self._trims.later_run(index, record)
                    elif isinstance(record, record_format.Fold):
                        self._folds.fold(self._where(store, index), record)

    def finish(self, end: int) -> None:
        """Report stores whose logs stop before frame `end`, and deleted messages that no trim covers."""
        for store, copy in self._copies.items():
            if copy.index < end:
                text = f"the log ends here; other stores continue to frame {end}"
                self.findings.add("missing", self._where(store, copy.index + 1), text)
        self.findings.sessions += len(self._last_seq)
        self.findings.senders += len(self._last_n)
        self._trims.finish()
        for gap in self._folds.problems():
            self.findings.add(gap.kind, gap.where, gap.text)

    def _take_one(self, store: str, frame: bytes) -> None:
        index = self.next_index(store)
        self.findings.frames += 1
        self.findings.bytes += len(frame)
        try:
            header = header_of(frame, self._frame_bytes_max)
        except ProtocolError as error:
            self.findings.add("damaged", self._where(store, index), str(error))
            self._step(store, index, None)
            return
        self._check_header(store, index, header)
        last = max(index, header.index) if header.is_span else index
        if index - 1 <= self._read_upto < last and self._read(store, last, frame, header):
            self._read_upto = last
        self._step(store, last, header)

    def _check_header(self, store: str, index: int, header: Header) -> None:
        copy, where = self._copies[store], self._where(store, index)
        if self._log_id is None:
            self._log_id = header.log_id
        if (header.log_id, header.partition) != (self._log_id, self.partition) or not header.first <= index <= header.index:
            text = f"it is frame {header.index} of partition {header.partition} in log {header.log_id}"
            self.findings.add("misplaced", where, text)
        if not copy.broken and header.first == index and header.prev_crc != copy.crc:
            self.findings.add("chain", where, f"it follows a frame with CRC {header.prev_crc:#010x}, not {copy.crc:#010x}")
        if header.epoch < copy.epoch:
            self.findings.add("epoch", where, f"epoch {header.epoch} comes after epoch {copy.epoch}")
        if header.committed_upto >= index:
            text = f"it marks frame {header.committed_upto} as committed, which is not an earlier frame"
            self.findings.add("committed", where, text)

    def _step(self, store: str, index: int, header: Header | None) -> None:
        """Advance to the store's next frame, and compare the stores once all of them have delivered frame `index`."""
        copy = self._copies[store]
        copy.index = index
        copy.broken = header is None
        if header is not None:
            copy.crc, copy.epoch = header.header_crc, max(copy.epoch, header.epoch)
        if index not in self._waiting:
            heappush(self._unsettled, index)
        self._waiting.setdefault(index, {})[store] = header.header_crc if header is not None else None
        reached = min(copy.index for copy in self._copies.values())
        while self._unsettled and self._unsettled[0] <= reached:
            self._compare(heappop(self._unsettled))

    def _compare(self, index: int) -> None:
        crcs = self._waiting.pop(index)
        where = f"partition {layout.partition_number(self.partition)} frame {index}"
        if len({crc for crc in crcs.values() if crc is not None}) > 1:
            shown = ", ".join(f"{name} {crc:#010x}" for name, crc in crcs.items() if crc is not None)
            self.findings.add("disagree", where, f"the stores hold different frames: {shown}")
        if self._read_upto < index:
            # No copy was readable, so skip the frame. The gaps in later numbers show what it contained.
            self.findings.add("lost", where, "no store holds a readable copy")
            self._read_upto = index

    def _read(self, store: str, index: int, frame: bytes, header: Header) -> bool:
        where = self._where(store, index)
        try:
            items = record_format.unpack_items(payload_of_records(frame))
            records = list(map(record_format.unpack_record, items))
        except ProtocolError as error:
            self.findings.add("record", where, str(error))
            return False
        count = record_format.count_of(items)
        is_whole = header.count in (count, len(items))  # Releases up to 0.9.0 have counted each run as 1.
        if not is_whole and not any(isinstance(record, record_format.Omitted) for record in records):
            self.findings.add("record", where, f"it has {count} messages and other records, but its header says {header.count}")
        for record, item in zip(records, items, strict=True):
            self._check_record(where, index, record)
            if isinstance(record, record_format.Run) and (keys := record_format.keys_of(item)):
                self._keys.take(where, record, keys, self._properties.get(record.session, record_format.NO_PROPERTIES).after)
            elif isinstance(record, TrimmedRun):
                self._keys.take_gone(record)
            elif isinstance(record, record_format.Alias):
                self._keys.take_alias(where, record, may_lack_key=self._is_gone(record.session, record.seq))
            self._last_stored_at_us = max(self._last_stored_at_us, record.stored_at_us)
        return True

    def _is_gone(self, session: str, seq: int) -> bool:
        is_missing = self._folds.has_omissions and seq > self._last_seq.get(session, 0)
        return is_missing or self._trims.is_gone(session, seq) or self._folds.is_in_gap(session, seq)

    def _check_record(self, where: str, index: int, record: record_format.Record) -> None:
        if isinstance(record, record_format.LowWatermark | record_format.Expiry):
            self._trims.retention_trim(where, index, record)
            return
        if isinstance(record, record_format.ClockJumps):
            self._keys.take_jumps(record, self._last_stored_at_us)
            return
        if isinstance(record, record_format.Omitted):
            self._folds.omitted()
        if isinstance(record, record_format.Inherited | record_format.Sealed | record_format.Omitted):
            return
        session = record.session
        if (partition := ids.partition_of(session, self._partitions)) != layout.partition_number(self.partition):
            self.findings.add("misplaced", where, f"session {session!r} belongs to partition {partition}")
        if isinstance(record, record_format.Revised | Edit):
            self._check_revision(where, record)
            return
        if isinstance(record, record_format.Fold):
            self._folds.fold(where, record)
            return
        if isinstance(record, record_format.TrimRecord):
            last_seq = self._last_seq.get(session, 0)
            if record.before > last_seq + 1:
                text = f"session {session!r} is trimmed below {record.before}, but its last seq is {last_seq}"
                self._folds.gap(session, "", UnfoldedGap("trim", where, text, before=record.before))
            self._trims.trim(record)
            return
        self._check_numbered(where, index, record)

    def _check_numbered(self, where: str, index: int, record: record_format.Numbered) -> None:
        session = record.session
        if isinstance(record, record_format.Run | TrimmedRun):
            count, first_n = len(record.bodies) if isinstance(record, record_format.Run) else record.messages, record.first_n
            last_seq = self._last_seq.get(session, 0)
            if record.first_seq != last_seq + 1:
                text = f"session {session!r}: seq {record.first_seq} after {last_seq}"
                if record.first_seq > last_seq:
                    self._folds.gap(session, "", UnfoldedGap("seq-gap", where, text, before=record.first_seq))
                else:
                    self.findings.add("seq-duplicate", where, text)
            self._folds.run(session, record.sender_id, first_n, record.first_seq)
            self._last_seq[session] = max(last_seq, record.first_seq + count - 1)
            if self._properties.get(session, record_format.NO_PROPERTIES).closed:
                text = f"session {session!r}: seq {record.first_seq} after it was closed"
                self._folds.gap(session, "", UnfoldedGap("closed", where, text))  # Its deletion may be folded.
            if isinstance(record, TrimmedRun):
                self._trims.gone(where, index, record)
            else:
                self._trims.later_run(index, record)
                self.findings.messages += count
        else:
            count, first_n = 1, record.n
            self._last_seq.setdefault(session, 0)
            if isinstance(record, record_format.Alias):
                self.findings.aliases += 1
            else:
                self.findings.skips += 1
        if ids.has_epochs(record.sender_id) and ids.sender_of(record.sender_id) == IMPORT_SENDER:
            self._placed = where, session
        key = (session, record.sender_id)
        last_n = self._last_n.get(key, 0)
        if not ids.follows(record.sender_id, last_n, first_n):
            text = f"sender {record.sender_id!r} in {session!r}: n {first_n} after {last_n}"
            if first_n > last_n:
                self._folds.gap(session, record.sender_id, UnfoldedGap("n-gap", where, text, last_n=first_n - 1))
            else:
                self.findings.add("n-duplicate", where, text)
        self._last_n[key] = max(last_n, first_n + count - 1)

    def _check_revision(self, where: str, record: record_format.Revised | Edit) -> None:
        session, before = record.session, self._properties.get(record.session, record_format.NO_PROPERTIES).revision
        if isinstance(record, record_format.Revised):
            self._properties[session] = record.properties
        elif record.seq > self._last_seq.get(session, 0):
            text = f"session {session!r}: seq {record.seq} is edited before it exists"
            self._folds.gap(session, "", UnfoldedGap("revision", where, text, before=record.seq + 1))
        revision = record.properties.revision if isinstance(record, record_format.Revised) else record.revision
        text = f"session {session!r}: revision {revision} after {before}"
        if revision > before + 1 and self._placed != (where, session):
            self._folds.gap(session, "", UnfoldedGap("revision", where, text))
        elif revision <= before:
            self.findings.add("revision", where, text)

    def _where(self, store: str, index: int) -> str:
        return f"{store} partition {layout.partition_number(self.partition)} frame {index}"


class TrimChecker:
    """Checks, in log order, that a trim record covers every deleted message.

    A trim deletes all of a session's messages below a seq, so only each session's last deleted run needs to be checked.
    """

    def __init__(self, findings: Findings) -> None:
        self.findings = findings
        self._watermarks = NO_WATERMARKS
        self._before: dict[str, int] = {}  # session -> seq below which its messages were trimmed
        self._gone: dict[str, tuple[str, int, int]] = {}  # session -> its last deleted run: (location, frame, last seq)
        # session -> the messages after its last deleted run: (the frame of the first one, the seq of the last one)
        self._later: dict[str, tuple[int, int]] = {}

    def retention_trim(self, where: str, index: int, record: record_format.LowWatermark | record_format.Expiry) -> None:
        """Record a retention trim of the messages in earlier frames."""
        if isinstance(record, record_format.Expiry):
            upto, self._watermarks = max((rule.upto for rule in record.rules), default=0), self._watermarks.raised(record.rules)
        else:
            upto, self._watermarks = record.upto, self._watermarks._replace(floor=max(self._watermarks.floor, record.upto))
        if upto >= index:
            self.findings.add("trim", where, f"it trims up to frame {upto}, which is not an earlier frame")

    def trim(self, record: record_format.TrimRecord) -> None:
        """Record a trim of one session's messages below `record.before`."""
        self._before[record.session] = max(record.before, self._before.get(record.session, 0))

    def gone(self, where: str, index: int, record: TrimmedRun) -> None:
        """Record a run whose messages were deleted."""
        self._gone[record.session] = where, index, record.first_seq + record.messages - 1
        self._later.pop(record.session, None)

    def later_run(self, index: int, record: record_format.Run | TrimmedRun) -> None:
        """Record a run if its session has an earlier deleted run. These runs are needed to check a `last:N` retention rule."""
        if (session := record.session) in self._gone:
            count = len(record.bodies) if isinstance(record, record_format.Run) else record.messages
            first_index, _ = self._later.get(session, (index, 0))
            self._later[session] = first_index, record.first_seq + count - 1

    def is_gone(self, session: str, seq: int) -> bool:
        """Return true if this message, or a later one in its session, was deleted."""
        if session not in self._gone:
            return False
        _, _, last_seq = self._gone[session]
        return seq <= last_seq

    def uncovered(self) -> list[tuple[str, str, int]]:
        """Return (session, location, last seq) for each session whose last deleted run is not covered by a trim."""
        return [
            (session, where, last_seq)
            for session, (where, index, last_seq) in self._gone.items()
            if last_seq >= self._before.get(session, 0) and not self._has_expired(session, index, last_seq)
        ]

    def _has_expired(self, session: str, index: int, seq: int) -> bool:
        next_index, last_seq = self._later.get(session, (0, seq))
        rules = self._watermarks.rules_of(session)
        is_superseded = any(rule.kept and seq + rule.kept <= last_seq and next_index <= rule.upto for rule in rules)
        return is_superseded or index <= self._watermarks.floor_of(session)

    def finish(self) -> None:
        """Report the deleted messages that no trim covers."""
        for session, where, last_seq in self.uncovered():
            self.findings.add("gone", where, f"session {session!r}: seq {last_seq} was deleted, but no trim covers it")


class KeyChecker:
    """Checks one partition's idempotency keys in log order, and forgets each key when it expires."""

    def __init__(self, findings: Findings, folds: FoldChecker) -> None:
        self.findings, self._lifetime_us = findings, DEFAULT_LIMITS.key_honoured_ms * 1000
        self._folds = folds
        self._jumps: Times = ()  # the clock jumps from the log's latest `ClockJumps` record
        # After a clock jump, a key that this checker has dropped may still be valid. Until this time, accept unknown keys.
        self._unsure_until_us = 0
        self._seqs: dict[tuple[str, str], int] = {}  # (session, key) -> the seq of its newest message
        # (session, seq) -> (key, stored_at_us, digest), oldest first
        self._keyed: dict[tuple[str, int], tuple[str, int, bytes]] = {}

    def take(self, where: str, run: record_format.Run, keys: list[str | None], deleted_upto: int = 0) -> None:
        """Record the keys of a run's messages, and report duplicates. The keys of the seqs up to `deleted_upto` are free."""
        self._forget(run.stored_at_us)
        for k, key in enumerate(keys):
            if key is None:
                continue
            seq, name = run.first_seq + k, (run.session, key)
            if self._seqs.get(name, 0) > deleted_upto:
                text = f"session {run.session!r}: key {key!r} is at seq {self._seqs[name]}, and again at {seq}"
                self._folds.gap(run.session, "", UnfoldedGap("key-duplicate", where, text, before=self._seqs[name] + 1))
            self._seqs[name] = seq
            self._keyed[run.session, seq] = key, run.stored_at_us, digest_of(run.bodies[k])

    def take_gone(self, record: TrimmedRun) -> None:
        """Remember the idempotency keys of a run whose messages were deleted."""
        self._forget(record.stored_at_us)
        for k, key, digest in record.keyed:
            self._seqs[record.session, key] = record.first_seq + k
            self._keyed[record.session, record.first_seq + k] = key, record.stored_at_us, digest

    def take_jumps(self, record: record_format.ClockJumps, previous_us: int) -> None:
        """Use the record's clock jumps from now on for the ages of keys. `previous_us` is the time of the record before it."""
        self._forget(previous_us)  # A jump in the past makes old keys valid again, but the stores may have dropped them.
        self._jumps = record.jumps
        self._unsure_until_us = record.stored_at_us + self._lifetime_us

    def take_alias(self, where: str, alias: record_format.Alias, *, may_lack_key: bool) -> None:
        """Check that an `Alias` (a deduplicated send) refers to a message with an unexpired key and the same body.

        With `may_lack_key`, that message is trimmed, so compaction may have removed its key.
        """
        self._forget(alias.stored_at_us)
        known = self._keyed.get((alias.session, alias.seq))
        if known is None:
            is_unsure = may_lack_key or alias.stored_at_us < self._unsure_until_us
            if is_unsure or may_be_actor(alias.session):  # A long call's key lasts longer.
                return
            why = "has no unexpired key"
        else:
            key, stored_at_us, digest = known
            if alias.sender_id == ids.ORIGINALS_SENDER_ID:  # A move has stored an edited body in the original's place.
                self._keyed[alias.session, alias.seq] = key, stored_at_us, alias.digest
                return
            if digest in (alias.digest, ERASED_DIGEST):
                return
            why = "has a different body"
        text = f"sender {alias.sender_id!r} in {alias.session!r}: n {alias.n} refers to seq {alias.seq}, which {why}"
        self.findings.add("alias", where, text)

    def _forget(self, now_us: int) -> None:
        expired_us = ago(self._jumps, now_us, self._lifetime_us)
        while self._keyed:
            message, (key, stored_at_us, _) = next(iter(self._keyed.items()))
            if stored_at_us > expired_us:
                return
            del self._keyed[message]
            session, seq = message
            if self._seqs.get((session, key)) == seq:
                del self._seqs[session, key]
