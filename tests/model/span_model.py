"""An executable model of *spans*: merged frames with only placeholders (``fold_model``). It shares no code with the product.

A store rejoins a log at its last frame. It has older frames, which may belong to a history that a takeover, a rescue or a
restore has abandoned. `explore` visits every reachable state of that store, while it is backfilled newest first, merges frames,
and loses one piece to damage. Peers return whole frames or any spans, and may by mistake return those of the abandoned history.

A frame's CRC is modelled as its history and number, so equal CRCs mean equal logs up to that frame. Epochs change here
only when the log is set back, so a mark's epoch stands for the product's count of restores and rescues.

The product does not enforce the rules in `ASSUMED`. The model shows what an operator risks by breaking them.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from state_space import Violation, reachable

FRAMES = 7
SHARED = 3  # The last frame that both histories have.
FOLD_AT = {"current": 7, "abandoned": 6}
"""The frame of each history that has its fold."""
LIVE_FRAME = 6  # Of the current history. It has messages, so it is never merged.
COMMITTED_TOGETHER = (5, 6)
"""Frames that the feed serves as one group. Each has two messages, like all frames."""
MESSAGES_PER_FRAME = 2
RULES = {
    "one epoch": "A span has frames of one epoch.",
    "highest by": "A span has the highest `by` of its frames.",
    "compare at the end": "Backfill accepts a span only if it agrees with the store's own chain at the span's last frame.",
    "current peers": "Frames that both histories share are backfilled only from replicas of the current one.",
    "clip": "Backfill replaces only the frames that the store lacks.",
    "same epoch": "An older frame ends the backfill inside a span only if it has the span's epoch.",
    "marks have epochs": "Inside a span, a mark's epoch is compared.",
    "keep counts": "A span keeps the message counts of its last frames, because a reader's position counts across frames.",
}
ASSUMED = {
    "new epoch": "A log that was set back continues with a new epoch. Restoring one backup twice breaks this.",
    "distrust old folds": "A store keeps no older frames if one has a `by` above the last frame on which the logs agree.",
}

Crc = tuple[str, int]


class Piece(NamedTuple):
    """A frame or a span."""

    first: int
    last: int
    prev_crc: Crc
    crc: Crc
    epoch: int
    by: int = 0  # 0 for a frame that has all its records.
    folded_in: frozenset[str] = frozenset()  # For the checks only: the histories whose folds have emptied it.


class State(NamedTuple):
    chain: tuple[Piece, ...]  # What the store has of the current log, in order.
    older: tuple[Piece, ...] = ()  # What it had before it rejoined, from frame 1 on.
    was_damaged: bool = False

    @property
    def lacked(self) -> range:
        """The newest range of frames that the chain lacks."""
        ends = (0, *(piece.last for piece in self.chain))
        holes = [range(end + 1, piece.first) for end, piece in zip(ends, self.chain, strict=False)]
        return next(filter(None, reversed(holes)), range(0))


def crc_of(history: str, frame: int) -> Crc:
    return history if frame > SHARED else "shared", frame


def _piece_at(pieces: tuple[Piece, ...], frame: int) -> Piece | None:
    return next((piece for piece in pieces if piece.first <= frame <= piece.last), None)


class Model:
    """Generates the possible steps of the store. It and its peers obey every rule except `left_out`."""

    def __init__(self, left_out: str) -> None:
        self._follows = {rule: rule != left_out for rule in RULES | ASSUMED}
        # No comparison can reveal that a shared frame was folded in the abandoned history.
        stale = [piece for piece in self._pieces("abandoned") if piece.last > SHARED or not self._follows["current peers"]]
        self._offers = [*self._pieces("current"), *stale]

    def _epoch(self, history: str, frame: int) -> int:
        """The abandoned history has one more frame of the first writer, and then a writer of its own."""
        if frame <= SHARED or (history, frame) == ("abandoned", SHARED + 1):
            return 1
        return 3 if history == "current" and self._follows["new epoch"] else 2

    def _frame(self, history: str, frame: int) -> Piece:
        return Piece(frame, frame, crc_of(history, frame - 1), crc_of(history, frame), self._epoch(history, frame))

    def _pieces(self, history: str) -> Iterator[Piece]:
        """Yield every piece that a store of this history may have."""
        by = FOLD_AT[history]
        for last in range(1, by + 1):
            yield (frame := self._frame(history, last))
            for first in range(1, last + 1) if last < LIVE_FRAME else ():
                if self._epoch(history, first) == frame.epoch or not self._follows["one epoch"]:
                    yield frame._replace(
                        first=first, prev_crc=crc_of(history, first - 1), by=by, folded_in=frozenset([history])
                    )

    def steps(self, now: State) -> Iterator[tuple[str, State]]:
        if not now.chain:
            yield from self._before_rejoining(now)
            return
        if now.lacked:
            for offer in self._offers:
                if offer.first <= now.lacked[-1] <= offer.last and self._agrees(now.chain, offer):
                    yield f"the store is backfilled with {offer}", self._backfilled(now, offer)
        elif not now.was_damaged:
            for piece in now.chain[:-1]:
                yield f"{piece} is damaged", State(tuple(one for one in now.chain if one != piece), was_damaged=True)
        for at, (low, high) in enumerate(zip(now.chain, now.chain[1:], strict=False)):
            if (
                low.by
                and high.by
                and low.last + 1 == high.first
                and (low.epoch == high.epoch or not self._follows["one epoch"])
            ):
                by = max(low.by, high.by) if self._follows["highest by"] else high.last
                span = Piece(low.first, high.last, low.prev_crc, high.crc, high.epoch, by, low.folded_in | high.folded_in)
                yield f"the store merges {span}", now._replace(chain=(*now.chain[:at], span, *now.chain[at + 2 :]))

    def _before_rejoining(self, now: State) -> Iterator[tuple[str, State]]:
        end = now.older[-1].crc if now.older else crc_of("current", 0)
        for piece in self._pieces("abandoned"):
            if piece.prev_crc == end:
                yield f"the store has {piece}", now._replace(older=(*now.older, piece))
        yield "the store rejoins", now._replace(chain=(self._frame("current", FRAMES),))

    def _agrees(self, chain: tuple[Piece, ...], offer: Piece) -> bool:
        """Compare the offer's last frame with what the chain knows about it."""
        if offer.first < offer.last and not self._follows["compare at the end"]:
            return True
        own = _piece_at(chain, offer.last)
        crcs = [piece.crc for piece in chain if piece.last == offer.last]
        crcs += [piece.prev_crc for piece in chain if piece.first == offer.last + 1]
        return (own is None or own.epoch == offer.epoch) and all(crc == offer.crc for crc in crcs)

    def _backfilled(self, now: State, offer: Piece) -> State:
        follows, lacked = self._follows, now.lacked
        below = tuple(piece for piece in now.chain if piece.last < lacked[0])
        above = now.chain[len(below) :]
        if not follows["clip"]:
            return now._replace(chain=(*below, offer, *above))
        piece = offer._replace(last=lacked[-1], crc=above[0].prev_crc)
        # One writer builds only one frame with a given number, so an older frame with the offer's epoch is the same frame.
        agreeing = [
            at
            for at, old in enumerate(now.older, 1)
            if old.crc == offer.prev_crc
            or (offer.first <= old.last <= piece.last and (old.epoch == offer.epoch or not follows["same epoch"]))
        ]
        kept = now.older[: max(agreeing, default=0)]
        if kept and (max(old.by for old in kept) <= kept[-1].last or not follows["distrust old folds"]):
            below = kept
        if below and below[-1].last >= piece.first:
            piece = piece._replace(first=below[-1].last + 1, prev_crc=below[-1].crc)
        chain = (*below, *[piece][: piece.first <= piece.last], *above)
        return State(chain, () if kept else now.older, now.was_damaged)

    def check(self, now: State) -> None:
        for piece in now.chain:
            if (piece.prev_crc, piece.crc) != (crc_of("current", piece.first - 1), crc_of("current", piece.last)):
                raise Violation(f"wrong: the store has {piece}")
            if "abandoned" in piece.folded_in or (piece.folded_in and piece.by < FOLD_AT["current"]):
                raise Violation(f"lost: an index would answer without the records of {piece}")
        if any(low.last >= high.first for low, high in zip(now.chain, now.chain[1:], strict=False)):
            raise Violation("wrong: the store has a frame twice")
        if now.lacked and not any(step.startswith("the store is backfilled") for step, _ in self.steps(now)):
            raise Violation("stuck: the store accepts nothing")
        if now.chain and not now.lacked:
            self._check_marks(now.chain)
            self._check_positions(now.chain)

    def _check_marks(self, chain: tuple[Piece, ...]) -> None:
        for piece in chain:
            for mark in (self._frame(history, frame) for history in FOLD_AT for frame in range(piece.first, piece.last + 1)):
                if mark.last == piece.last:
                    is_accepted = mark.crc == piece.crc
                else:
                    is_accepted = mark.epoch == piece.epoch or not self._follows["marks have epochs"]
                if is_accepted != (mark.crc == crc_of("current", mark.last)):
                    raise Violation(f"wrong: the mark {mark.crc} is {'accepted' if is_accepted else 'refused'}")

    def _check_positions(self, chain: tuple[Piece, ...]) -> None:
        """A reader that has passed some messages of a group of frames must get exactly the other messages of the live frame."""
        first, last = COMMITTED_TOGETHER
        for read in range((last - first + 1) * MESSAGES_PER_FRAME):
            passed = read
            for piece in chain:
                if first <= piece.last < LIVE_FRAME:
                    has_counts = piece.first == piece.last or self._follows["keep counts"]
                    frames = piece.last + 1 - max(first, piece.first)
                    passed = max(0, passed - frames * MESSAGES_PER_FRAME) if has_counts else 0
            if passed != max(0, read - (LIVE_FRAME - first) * MESSAGES_PER_FRAME):
                raise Violation(f"wrong: a reader that has read {read} messages skips {passed} of the live frame")


def explore(left_out: str = "") -> Collection[State]:
    """Visit and return all reachable states. Raises `Violation`."""
    model = Model(left_out)
    return reachable(State(()), model.steps, model.check)
