"""One SUBMIT, from its checks to its response. Pure. ``streams`` decides its rows."""

from collections.abc import Iterable, Mapping
from itertools import compress, count, filterfalse
from operator import add, lt
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError, UsageError
from trilogue.actors.protocol.format.headers import check_packed
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, SENDER_BYTES_MAX, SESSION_BYTES_MAX, check_sender, check_session
from trilogue.actors.protocol.sequencing.conditional_writes import too_large_text
from trilogue.actors.protocol.sequencing.sequencer_events import AnsweredEffect, check_keys
from trilogue.wire import Batch, RowNote

NUMBER_END = 1 << 62
SECRET_CHARACTERS_MAX = 128
UNRECORDED = frozenset({Code.FORBIDDEN, Code.INVALID_SESSION, Code.INVALID_SENDER})
"""The refusals that leave no record, because their sender may not write one under these names."""

type Refusals = Mapping[int, tuple[Code, str]]
"""The code and the text with which some rows are refused, unless they are stored already."""


def check_submit(message: wire.Submit) -> None:
    """Raise `ProtocolError` for what no correct client submits. Names and sizes get refusals instead."""
    batch = message.batch
    try:
        batch.check()
    except ValueError as error:
        raise ProtocolError(str(error)) from None
    if not isinstance(ns := batch.ns, list):
        is_valid = 0 < ns < NUMBER_END
    else:
        is_valid = 0 < min(ns) <= max(ns) < NUMBER_END and (not message.secret or all(map(lt, ns, ns[1:])))
    if not is_valid or (message.given_up and max(message.given_up) >= len(batch)):
        raise ProtocolError("a submitted batch has invalid numbers")
    if len(message.secret) > SECRET_CHARACTERS_MAX:
        raise ProtocolError("a stream's secret is too long")
    if not (message.secret or all(map(_is_origin, batch.listed(batch.origins)))):
        raise ProtocolError("a batch without a secret has an invalid origin")
    if len(batch.bodies) > 1:  # A shared name costs work for each row, but takes its bytes only once.
        for name, most in (batch.sessions, SESSION_BYTES_MAX), (batch.senders, SENDER_BYTES_MAX):
            if type(name) is str and len(name) > most:
                raise ProtocolError("the rows of a batch share a name that is too long")
    if batch.keys:
        check_keys(batch.keys if all(batch.keys) else [key for key in batch.keys if key is not None])
    if batch.headers:
        check_packed(batch.headers)


def _is_origin(text: str) -> bool:
    return len(text) == 1 + OUTBOX_ID_HEX_DIGITS and text[0] == "/"


def invalid_names(batch: Batch) -> dict[int, tuple[Code, str]]:
    """Return the refusals for the batch's senders and sessions."""
    refusals: dict[int, tuple[Code, str]] = {}
    senders = batch.senders
    if not (_are_short(senders, SENDER_BYTES_MAX) and (senders if type(senders) is str else "".join(senders)).isprintable()):
        refusals |= _failing(batch.listed(batch.senders), check_sender, Code.INVALID_SENDER)
    if not _are_short(batch.sessions, SESSION_BYTES_MAX):
        refusals |= _failing(batch.listed(batch.sessions), check_session, Code.INVALID_SESSION)
    return refusals


def _are_short(names: str | list[str], bytes_max: int) -> bool:
    """Return True only if each name has 1 to `bytes_max` bytes."""
    if type(names) is str:
        return 0 < len(names.encode()) <= bytes_max
    return all(names) and (4 * max(map(len, names)) <= bytes_max or max(map(len, map(str.encode, names))) <= bytes_max)


def _failing(names: Iterable[str], check: Any, code: Code) -> Iterable[tuple[int, tuple[Code, str]]]:
    for row, name in enumerate(names):
        try:
            check(name)
        except UsageError as error:
            yield row, (code, str(error))


def oversized(batch: Batch, body_bytes_max: int) -> dict[int, tuple[Code, str]]:
    """Return the refusals for the rows whose bodies and headers are too large."""
    sizes = [*map(len, batch.bodies)]
    if batch.headers:
        sizes = [*map(add, sizes, map(len, batch.headers))]
    rows = compress(count(), map(body_bytes_max.__lt__, sizes))
    return {row: (Code.MESSAGE_TOO_LARGE, too_large_text(sizes[row], body_bytes_max)) for row in rows}


class Submission:
    """The rows of a SUBMIT that may get a record, and their outcomes so far. `batch` is None if there are no such rows."""

    __slots__ = (
        "_places",
        "_unrecorded",
        "after",
        "asker",
        "batch",
        "decided",
        "first_position",
        "found",
        "id",
        "notes",
        "recalling",
        "seqs",
        "sessions",
        "size_bytes",
        "skipped",
        "stream",
        "unwanted",
    )

    def __init__(self, asker: Any, message: wire.Submit, batch: Batch, size_bytes: int, refusals: Refusals) -> None:
        self.asker = asker
        self.id = message.id
        self.after = message.after
        self.stream: Any = None
        self.size_bytes = size_bytes
        self.sessions = batch.sessions
        self.batch: Batch | None = batch
        self.decided = -1  # How many of the first rows are retries or have their records. -1 before the submission's turn.
        self.first_position = 0  # That of its first record, once it has one.
        self.recalling = 0  # How many retries wait for their originals.
        self.skipped: list[int] = []  # The retries whose numbers were skipped, until their reasons are found again.
        self.found: set[tuple[str, str, int]] = set()  # The sessions, sender ids and numbers for ``former_numbers``.
        self.seqs: list[int] = []
        self.notes: list[RowNote] = []
        self.unwanted: dict[int, tuple[Code, str] | None] = {}  # The rows to skip if they are new. None is a given-up one.
        self._places: list[int] | None = None  # Each row's place in the SUBMIT, if some rows are left out.
        self._unrecorded: list[RowNote] = []
        if refusals or message.given_up:
            self._sort_out(batch, {**dict.fromkeys(message.given_up), **refusals})

    def _sort_out(self, batch: Batch, unwanted: dict[int, tuple[Code, str] | None]) -> None:
        self.unwanted = unwanted
        self._unrecorded = [RowNote(row, *why, 0) for row, why in unwanted.items() if why and why[0] in UNRECORDED]
        if left_out := {note.row for note in self._unrecorded}:
            self._places = places = [row for row in range(len(batch)) if row not in left_out]
            self.unwanted = {row: unwanted[place] for row, place in enumerate(places) if place in unwanted}
            self.batch = batch.take(places) if places else None

    def make_new(self, rows: list[int]) -> None:
        """Take back the outcomes of these rows, and put them behind all others, which must be decided."""
        assert self.batch is not None
        order = [*filterfalse({*rows}.__contains__, range(len(self.batch))), *rows]
        moved = dict(zip(order, count()))
        self.batch, self.decided = self.batch.take(order), len(order) - len(rows)
        self.seqs = [self.seqs[row] for row in order[: self.decided]]
        self.notes = [note._replace(row=moved[note.row]) for note in self.notes if moved[note.row] < self.decided]
        self.skipped = [moved[row] for row in self.skipped]
        self.unwanted = {moved[row]: why for row, why in self.unwanted.items()}
        self._places = order if self._places is None else [self._places[row] for row in order]

    def answer(self, readable_position: int) -> AnsweredEffect:
        """Return the response, once each row has its outcome. Readers already have the records up to this position."""
        seqs, notes = self.seqs, self.notes
        if (places := self._places) is not None:
            seqs = [0] * (len(places) + len(self._unrecorded))
            for place, seq in zip(places, self.seqs, strict=True):
                seqs[place] = seq
            notes = [*self._unrecorded, *(note._replace(row=places[note.row]) for note in notes)]
        is_late = 0 < self.first_position <= readable_position
        return AnsweredEffect(self.asker, self.id, self.sessions, seqs, notes and sorted(notes), is_late)
