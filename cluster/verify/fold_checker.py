"""Checks that folds account for the records that are missing from a log (``protocol.format.folds``). Pure. Rules:

1. Once a frame has omitted records, a gap in a session's seqs, numbers or revisions is not yet a problem. A fold must cover it,
   and that fold may come after the checked frames.
2. A session's folds follow each other without a gap, and a fold agrees with the one that it supersedes.
3. A fold agrees with the first run of each sender that the log has had since the previous fold.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.records import Fold, TrimmedRun

COMPARED_SENDERS_MAX: Final = 16
"""Rules 2 and 3 are checked for this many senders of a fold, because each takes a pass over it."""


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
        self._newest: dict[str, Fold] = {}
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
        """Return whether this message, or a later one, is missing."""
        gap = self._gaps.get((session, "seq-gap"))
        return gap is not None and seq < gap.before

    def run(self, session: str, sender_id: str, n: int, seq: int) -> None:
        """Note the first number and seq of a run."""
        self._runs.setdefault((session, sender_id), (n, seq))

    def fold(self, where: str, fold: Fold) -> None:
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

    def _known_seqs(self, fold: Fold, numbers: FoldedNumbers) -> Iterator[tuple[str, int, int]]:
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
