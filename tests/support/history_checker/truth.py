"""Derive the ground truth, against which a history is checked, from the final contents of the stores.

This module compares the stores and decodes their frames into messages. It must not know who sent or read what. The register
defines what each store should hold. A frame counts if every surviving replica of its range has it, and a frame that any store
knows to be committed must exist. A store that is not a replica may have extra frames at the end of its log, but never a
different frame at an index that it knows to be committed.

Messages may be trimmed. TRIM [5, session, before, time] deletes the session's messages below the seq `before`, and FLOOR [4,
upto, time] deletes the messages of all frames up to `upto`. EXPIRY [13, [[pattern, upto, kept] …], time] does the same for each
session by the first rule that matches its name, but spares the last `kept` of those messages. Each store later compacts the
bodies independently, and keeps GONE records with the numbers. A body is read from any store that still has it. A message
compacted on all stores keeps its seq, but its mark is unknown. No store may compact a message that no logged trim covers.
A store may remove a record altogether only if a fold restates it (`folds`).
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from history_checker.anomalies import Anomaly, Kind
from history_checker.folds import OMITTED, restated_by
from history_checker.history import mark_of
from history_checker.journals import UNKNOWN_CRC, Frame, StoreContents
from history_checker.register import Ensembles, ReplicaRange

RUN, FLOOR, KEYED, GONE, EXPIRY = 1, 4, 6, 7, 13
WITH_MESSAGES = RUN, KEYED, GONE
NUMBERED = *WITH_MESSAGES, 2, 3
OUTBOX_ID_CHARACTERS = 33  # A slash and 32 hex digits follow the sender's name.
ANY = 1 << 64  # Higher than any epoch.


class Stored(NamedTuple):
    """A stored message, its position, and the epoch of the writer that stored it."""

    session: str
    seq: int
    sender_id: str
    n: int
    mark: str
    epoch: int = 0
    is_gone: bool = False  # Compacted on all stores. `mark` is a placeholder unless an ack or a reader identifies it.

    @property
    def sender(self) -> str:
        """The sender name within `sender_id`."""
        return self.sender_id[:-OUTBOX_ID_CHARACTERS]


@dataclass(slots=True)
class Truth:
    """All fully replicated messages in log order, and the skipped sender numbers."""

    sessions: dict[str, list[Stored]] = field(default_factory=dict)
    skips: list[tuple[str, str, int]] = field(default_factory=list)
    aliases: dict[tuple[str, str, int], int] = field(default_factory=dict)  # Sender numbers that resolve to an existing seq.
    numbers: dict[tuple[str, str], list[int]] = field(default_factory=dict)  # (session, sender_id) -> n in log order
    places: dict[str, list[Stored]] = field(default_factory=dict)  # mark -> the stored messages with that mark
    trims: dict[str, int] = field(default_factory=dict)  # session -> its messages below this seq are trimmed
    named: set[str] = field(default_factory=set)  # Marks of compacted messages that an ack or a reader identified.
    floored: dict[str, int] = field(default_factory=dict)  # session -> the first seq that retention has spared
    folded: dict[tuple[str, str, int], int] = field(default_factory=dict)  # (session, sender_id, n) -> its seq, or 0 for a skip

    def trimmed(self, session: str) -> int:
        """Return the seq below which logged trims allow the session's messages to be deleted."""
        return max(self.trims.get(session, 1), self.floored.get(session, 1))

    def name(self, session: str, seq: int, sender_id: str, n: int, mark: str) -> None:
        """Assign `mark` to the message with these numbers, if that message is compacted and not yet identified."""
        stored = self.sessions.get(session, [])
        one = stored[seq - 1] if 0 < seq <= len(stored) else None
        if one is None or not one.is_gone or (one.seq, one.sender_id, one.n) != (seq, sender_id, n) or one.mark in self.named:
            return
        stored[seq - 1] = named = one._replace(mark=mark)
        del self.places[one.mark]
        self.places.setdefault(mark, []).append(named)
        self.named.add(mark)

    def unnamed(self) -> Counter[tuple[str, str]]:
        """Count the compacted, unidentified messages per (session, sender)."""
        found = (one for stored in self.sessions.values() for one in stored if one.is_gone and one.mark not in self.named)
        return Counter((one.session, one.sender) for one in found)

    def at(self, session: str, seq: int) -> Stored | None:
        """Return the message at `seq`, or None if there is none."""
        stored = self.sessions.get(session, [])
        if 0 < seq <= len(stored) and stored[seq - 1].seq == seq:
            return stored[seq - 1]
        return next((one for one in stored if one.seq == seq), None)

    def add(self, message: Stored) -> None:
        """Add a stored message."""
        self.sessions.setdefault(message.session, []).append(message)
        self.places.setdefault(message.mark, []).append(message)

    def add_record(self, record: Any, epoch: int = 0) -> None:
        """Add one record of a frame."""
        match record:
            case [1, session, sender_id, first_n, first_seq, _, times, bodies] if len(times) == len(bodies):
                numbers = self.numbers.setdefault((session, sender_id), [])
                for k, body in enumerate(bodies):
                    self.add(Stored(session, first_seq + k, sender_id, first_n + k, mark_of(body), epoch))
                    numbers.append(first_n + k)
            case [6, session, sender_id, first_n, first_seq, stored_at_us, times, bodies, keys] if len(keys) == len(bodies):
                self.add_record([1, session, sender_id, first_n, first_seq, stored_at_us, times, bodies], epoch)
            case [7, session, sender_id, first_n, first_seq, _, messages, _]:
                numbers = self.numbers.setdefault((session, sender_id), [])
                for k in range(messages):
                    mark = f"gone: {session} {first_seq + k}, {sender_id} n {first_n + k}"
                    self.add(Stored(session, first_seq + k, sender_id, first_n + k, mark, epoch, is_gone=True))
                    numbers.append(first_n + k)
            case [5, session, before, _]:
                self.trims[session] = max(before, self.trims.get(session, 1))
            case [4 | 8 | 13, _, _] | [17 | 18, *_]:
                pass
            case [3, session, sender_id, n, seq, _, _]:
                self.aliases[session, sender_id, n] = seq
                self.numbers.setdefault((session, sender_id), []).append(n)
            case [2, session, sender_id, n, _]:
                self.skips.append((session, sender_id, n))
                self.numbers.setdefault((session, sender_id), []).append(n)
            case _:
                raise ValueError(f"a record of unknown shape: {str(record)[:100]}")


def truth_of(
    stores: Sequence[StoreContents], copies: int, ensembles: Mapping[int, Ensembles] | None = None
) -> tuple[Truth, list[Anomaly]]:
    """Return the contents that the stores agree on, and their disagreements. Each partition must be on `copies` stores.

    `ensembles` comes from the register. Without it, every store that has any frame of a partition should have all of them.
    """
    truth = Truth()
    anomalies = [Anomaly(Kind.DAMAGED, store.name, what) for store in stores for what in store.damage]
    for partition in sorted({*(ensembles or ()), *(partition for store in stores for partition in store.partitions)}):
        holders = [store for store in stores if partition in store.partitions]
        if ensembles is None:
            declared = Ensembles(ANY, (ReplicaRange(1, {store.name: store.identity for store in holders}),))
        elif partition in ensembles:
            declared = ensembles[partition]
        else:
            if any(store.partitions[partition].committed_upto for store in holders):
                anomalies.append(
                    Anomaly(Kind.LOST, f"partition {partition}", "it has committed frames, and no record in the register")
                )
            continue
        frames = _Agreement(partition, declared, holders, copies, anomalies).frames()
        restated = [*restated_by(record for _, frame in frames for record in frame.records)]
        for record in restated:
            truth.add_record(record)
            truth.folded |= _seqs_of(record)
        for index, frame in frames:
            for record in frame.records:
                if not (seqs := _seqs_of(record)).keys() & truth.folded.keys():
                    truth.add_record(record, frame.epoch)
                elif not seqs.items() <= truth.folded.items():
                    where = f"partition {partition} frame {index}"
                    anomalies.append(Anomaly(Kind.STORES_DISAGREE, where, f"a fold contradicts {str(record)[:100]}"))
        for session, session_floor in _floors(frames):
            truth.floored[session] = max(session_floor, truth.floored.get(session, 1))
        if early := [record for record in restated if record[0] == GONE and record[4] >= truth.trimmed(record[1])]:
            anomalies.append(Anomaly(Kind.NOT_TRIMMED, f"partition {partition}", f"{early[0]} is folded, but not trimmed"))
        for store in holders:
            anomalies += _gone_too_early(store, partition, frames, truth)
    return truth, anomalies


def _floors(frames: Sequence[tuple[int, Frame]]) -> Iterator[tuple[str, int]]:
    """Yield (session, seq) for each time that retention deletes the session's messages below that seq."""
    ends: dict[str, list[tuple[int, int]]] = {}  # session -> (frame index, exclusive end seq) of each run
    for index, frame in frames:
        for record in frame.records:
            if record[0] in WITH_MESSAGES:
                ends.setdefault(record[1], []).append((index, record[4] + _messages(record)))
            elif record[0] in (FLOOR, EXPIRY):
                rules = [("*", record[1], 0)] if record[0] == FLOOR else record[1]
                for session, runs in ends.items():
                    _, upto, kept = next((rule for rule in rules if fnmatchcase(session, rule[0])), ("", 0, 0))
                    if passed := bisect_right(runs, (upto, ANY)):
                        yield session, runs[passed - 1][1] - kept


def _gone_too_early(
    store: StoreContents, partition: int, frames: Sequence[tuple[int, Frame]], truth: Truth
) -> Iterator[Anomaly]:
    """Report messages that this store compacted without a logged trim, and retained records that differ from the original
    frame."""
    for index, agreed in frames:
        held = store.partitions[partition].at(index)
        if held is None or not held.thin or held.crc != agreed.crc:
            continue
        where = f"{store.name}, partition {partition} frame {index}"
        kept = {_identity(record): record for record in held.records}
        has_omitted = any(record[0] == OMITTED for record in held.records)
        for whole in agreed.records:
            if (own := kept.get(_identity(whole))) is None:
                is_restated = _seqs_of(whole).keys() <= truth.folded.keys()
                if whole[0] != OMITTED and not (has_omitted and is_restated):
                    yield Anomaly(Kind.STORES_DISAGREE, where, f"this store lacks {str(whole)[:100]}")
            elif own[0] == GONE:
                before = truth.trimmed(own[1])
                if own[4] + own[6] > before:
                    text = f"{own[1]} {own[4]} to {own[4] + own[6] - 1} though its trims and retention end at {before}"
                    yield Anomaly(Kind.NOT_TRIMMED, where, text)
                if (own[1:6], own[6]) != (whole[1:6], _messages(whole)):
                    yield Anomaly(Kind.STORES_DISAGREE, where, f"this store has {str(own)[:100]}, others {str(whole)[:100]}")
            elif own != whole:
                yield Anomaly(Kind.STORES_DISAGREE, where, f"this store has {str(own)[:100]}, others {str(whole)[:100]}")


def _seqs_of(record: list[Any]) -> dict[tuple[str, str, int], int]:
    """Return the seq for each (session, sender_id, n) that the record consumes. A skip has the seq 0."""
    if record[0] not in NUMBERED:
        return {}
    seq = record[4] if record[0] != 2 else 0
    return {(record[1], record[2], record[3] + k): seq + k for k in range(_messages(record) or 1)}


def _identity(record: list[Any]) -> str:
    """Return what identifies a record within its frame, whether or not it is compacted."""
    return repr(record[1:4] if record[0] in NUMBERED else record)


def _messages(record: list[Any]) -> int:
    """Return the number of messages that a record holds or held before compaction, or 0 for other kinds of record."""
    if record[0] == GONE:
        return int(record[6])
    return len(record[7]) if record[0] in WITH_MESSAGES else 0


def _together(frames: Sequence[Frame]) -> Frame:
    """Merge several copies of a frame, some of them compacted. Prefer the uncompacted version of each record."""
    whole = next((frame for frame in frames if not frame.thin), None)
    if whole is not None:
        return whole
    records: dict[str, list[Any]] = {}
    for record in (record for frame in frames for record in frame.records):
        if records.setdefault(_identity(record), record)[0] == GONE:
            records[_identity(record)] = record
    return frames[0]._replace(records=[*records.values()])


class _Agreement:
    """One partition's committed frames, and the anomalies found in them."""

    def __init__(
        self, partition: int, declared: Ensembles, holders: Sequence[StoreContents], copies: int, anomalies: list[Anomaly]
    ) -> None:
        self._partition, self._declared, self._holders, self._anomalies = partition, declared, holders, anomalies
        self._last = self._living(declared.ranges[-1])
        if len(self._last) < copies:
            names = ", ".join(store.name for store in self._last) or "none"
            text = f"of {', '.join(declared.ranges[-1].members)}, which should have it, only {names} exist"
            self._report(Kind.STORES_DISAGREE, f"partition {partition}", text)
        for store in holders:
            highest = max(frame.epoch for frame in (*store.partitions[partition].frames[-1:], _NONE))
            if highest > declared.epoch:
                text = f"{store.name} has a frame of epoch {highest}, the register is in epoch {declared.epoch}"
                self._report(Kind.STORES_DISAGREE, f"partition {partition}", text)

    def frames(self) -> list[tuple[int, Frame]]:
        """Return the partition's committed frames with their indexes."""
        everywhere = min((store.partitions[self._partition].last for store in self._last), default=0)
        known = max((store.partitions[self._partition].committed_upto for store in self._holders), default=0)
        agreed: list[tuple[int, Frame]] = []
        for index in range(1, max(everywhere, known) + 1):
            frame = self._frame(index)
            if frame is None:
                continue
            if agreed and frame.prev_crc != agreed[-1][1].crc:
                text = "it does not chain to what the stores have before it"
                self._report(Kind.STORES_DISAGREE, f"partition {self._partition} frame {index}", text)
            agreed.append((index, frame))
        return agreed

    def _frame(self, index: int) -> Frame | None:
        """Return the frame at `index`, and check that all its replicas have it."""
        partition, where = self._partition, f"partition {self._partition} frame {index}"
        range_ = self._declared.of(index)
        should = self._last if range_ is self._declared.ranges[-1] else self._living(range_)
        found = {store.name: store.partitions[partition].at(index) for store in should}
        others = [store for store in self._holders if store.name not in found]
        for store in others:
            holding = store.partitions[partition]
            if index <= holding.committed_upto and (frame := holding.at(index)) is not None:
                found[store.name] = frame
        crcs = {
            frame.crc if frame is not None else None for frame in found.values() if not frame or frame.crc is not UNKNOWN_CRC
        }
        epochs = {frame.epoch if frame is not None else None for frame in found.values()}
        if len(crcs) > 1 or len(epochs) > 1:
            seen = ", ".join(f"{name} {f'{frame.crc:08x}' if frame else 'nothing'}" for name, frame in found.items())
            self._report(Kind.STORES_DISAGREE, where, seen)
        there = [frame for frame in found.values() if frame is not None]
        if not there:
            self._report(Kind.LOST, where, f"none of {', '.join(range_.members)}, which should have it, has it")
            return None
        return _together([frame for frame in there if frame.crc == there[0].crc])

    def _living(self, range_: ReplicaRange) -> list[StoreContents]:
        """Return the range's replicas that still have the same store identity and incarnation."""
        return [store for store in self._holders if range_.members.get(store.name) == store.identity]

    def _report(self, kind: Kind, where: str, what: str) -> None:
        self._anomalies.append(Anomaly(kind, where, what))


_NONE = Frame(0, 0, 0, [], 0)
