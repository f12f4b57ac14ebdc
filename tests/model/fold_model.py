"""An executable model of folding: trimmed messages' numbers move into a `Fold` record. It shares no code with the product.

The writer commits the frames of `SCRIPT`, and up to `folds_max` folds at any points between them. Stores drop covered records
independently, and are backfilled from each other. So the *peers* may return any frame in any form that a store could have given
it so far. `explore` visits every reachable state of the log and of one *copy*, which takes the peers' frames in order, while
the log grows. The copy has one of these roles:

- A *store* builds its index, drops records, has a frame repaired, and computes folds.
- A *backup* copies in rounds, and is restored after the last one. Another run continues with the same frames.
- A *child* copies until the log is sealed, and then serves. The session has a long name.
- *verify* checks the frames up to some end, and reads later ones only for their folds.

Whenever a copy answers, the answers must be those of the original frames. Merged frames are in ``span_model``.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import cache, lru_cache
from typing import NamedTuple

from state_space import Violation, reachable

ROLES = ("store", "backup", "child", "verify")
RULES = {
    "logged": ("store", "A fold is a record of the log, and not a store's own rewrite of the last trimmed run."),
    "committed": ("store", "A store drops records only for a committed fold."),
    "restate skips": ("store", "A fold restates the numbers of skips."),
    "restate aliases": ("store", "A fold restates the numbers of aliases."),
    "leave a run": ("store", "A trimmed run follows a fold's frames."),
    "same start": ("store", "A fold supersedes only one that starts after the same frame."),
    "higher end": (
        "store",
        "Of two folds, the one with more frames supersedes the other, in whichever order they were logged.",
    ),
    "count messages": ("store", "A placeholder counts the messages that it replaces."),
    "always a placeholder": ("store", "A frame that loses no message gets a placeholder too."),
    "wait to answer": ("store", "An index answers only once it has reached the highest `by` that it has seen."),
    "wait to fold": ("store", "The same holds for computing a fold."),
    "repair waits": ("store", "An index stops answering when a frame that it has passed is repaired with a higher `by`."),
    "another round": ("backup", "A backup ends only after a round that has copied no compacted frame."),
    "keep the name": ("child", "The first run of a session with a long name stays."),
    "serve before folding": ("child", "A child computes no fold before it has its parent's whole log."),
    "read on": ("verify", "verify reads on until it has reached the highest `by`, including those of the later frames."),
    "gap needs a fold": ("verify", "verify reports a gap that no fold covers."),
    "compare folds": ("verify", "verify compares a fold with the records that remain."),
}
"""Each rule, with the role that shows why it is needed."""


class Numbered(NamedTuple):
    """A run of one message, a skip (whose seq is 0), or an alias."""

    kind: str
    sender: str
    n: int
    seq: int


class Trim(NamedTuple):
    before: int


class Other(NamedTuple):
    """A message of another session: one that is kept forever, or the internal session that has this session's commits."""

    session: str


class Fold(NamedTuple):
    """Restates the numbered records of the frames above `after`, up to `upto`."""

    after: int
    upto: int
    before: int
    numbers: frozenset[Numbered]


class Omitted(NamedTuple):
    messages: int
    by: int  # The frame up to which the store had indexed: the product's `known_upto`.


Record = Numbered | Trim | Other | Fold | Omitted
Frame = tuple[Record, ...]
Log = tuple[Frame, ...]

KEPT, COMMIT = Other("kept"), Other("commits")
FIRST_RUN = Numbered("run", "a", 1, 1)
SCRIPT: Log = (
    (FIRST_RUN, COMMIT, KEPT),
    (Numbered("run", "b", 1, 2), Numbered("skip", "a", 2, 0), Numbered("alias", "b", 2, 1), Trim(3)),
    (Numbered("run", "a", 3, 3), KEPT, Numbered("run", "b", 3, 4), Trim(4)),
    (Numbered("run", "b", 4, 5), Numbered("run", "a", 4, 6), Trim(6)),
)


class State(NamedTuple):
    log: Log = ()  # The committed frames, as the writer built them.
    copy: Log = ()  # The frames as the copy has indexed them.
    changed: tuple[tuple[int, Frame], ...] = ()  # A frame that a store has rewritten or had repaired since then, by number.
    wait_for: int = 0  # The highest `by` that the copy has noted.
    end: int = 0  # The last frame of a backup's round, or the last that verify checks.
    is_round_plain: bool = True  # Whether the round has copied no compacted frame.

    @property
    def held(self) -> Log:
        """The frames in the copy's journal."""
        changed = dict(self.changed)
        return tuple(changed.get(number, frame) for number, frame in enumerate(self.copy, 1))


def records(frames: Log) -> Iterator[tuple[int, Record]]:
    """Yield each record with the number of its frame."""
    return ((number, record) for number, frame in enumerate(frames, 1) for record in frame)


@lru_cache(4096)
def folds_in(frames: Log) -> tuple[Fold, ...]:
    return tuple(record for _, record in records(frames) if isinstance(record, Fold))


def _is_run(record: Record) -> bool:
    return isinstance(record, Numbered) and record.kind == "run"


def _highest_by(frames: Iterable[Frame]) -> int:
    return max((record.by for frame in frames for record in frame if isinstance(record, Omitted)), default=0)


def _first_readable(frames: Log) -> int:
    return max((record.before for _, record in records(frames) if isinstance(record, Trim | Fold)), default=1)


def _messages_in(frame: Iterable[Record]) -> int:
    """Count messages as the position of a pattern reader does."""
    return sum(record.messages if isinstance(record, Omitted) else _is_run(record) or record == KEPT for record in frame)


@lru_cache(4096)
def _numbers_in(frames: Log) -> frozenset[Numbered]:
    return frozenset(record for _, record in records(frames) if isinstance(record, Numbered))


class Model:
    """Generates the possible steps of the writer, the peers and the copy. They obey every rule except `left_out`."""

    def __init__(self, role: str, left_out: str, folds_max: int) -> None:
        self._role = role
        self._folds_max = folds_max
        self._follows = {rule: rule != left_out for rule in RULES}
        self._forms = cache(self._forms_of)
        self._possible_folds = cache(self._folds_from)

    # What every store does

    def _folds_from(self, frames: Log) -> list[Fold]:
        """Return the folds that an index of these frames may compute. Each extends the last fold, or follows it."""
        last = max(folds_in(frames), key=lambda fold: fold.upto, default=Fold(0, 0, 1, frozenset()))
        left_out = {kind for kind, rule in (("skip", "restate skips"), ("alias", "restate aliases")) if not self._follows[rule]}
        numbered = [(number, record) for number, record in records(frames) if isinstance(record, Numbered)]
        folds = []
        for upto in range(last.upto + 1, len(frames) + 1):
            added = frozenset(
                record for number, record in numbered if last.upto < number <= upto and record.kind not in left_out
            )
            following = next((record for number, record in numbered if number > upto), None)
            if following is not None and _is_run(following) and following.seq < _first_readable(frames):
                before = following.seq
            elif not self._follows["leave a run"] and all(record.seq < _first_readable(frames) for record in added):
                before = max((record.seq + 1 for record in added), default=last.before)
            else:
                continue
            if added:
                folds += {Fold(last.after, upto, before, last.numbers | added), Fold(last.upto, upto, before, added)}
        return folds

    def _is_covered(self, number: int, record: Record, folds: tuple[Fold, ...]) -> bool:
        follows = self._follows
        if isinstance(record, Fold):
            rivals = [fold for fold in folds if fold.after == record.after or not follows["same start"]]
            return any(fold.upto > record.upto for fold in rivals) if follows["higher end"] else record in rivals[:-1]
        if record == FIRST_RUN and self._role == "child" and follows["keep the name"]:
            return False
        return isinstance(record, Numbered | Trim) and any(fold.after < number <= fold.upto for fold in folds)

    def _compacted(self, number: int, frame: Frame, indexed: Log) -> Frame:
        """Return the frame as a store rewrites it whose index has the frames `indexed`."""
        left: list[Record] = []
        for record in frame:
            if not self._is_covered(number, record, folds_in(indexed)):
                left.append(record)
            elif _is_run(record) or self._follows["always a placeholder"]:
                left.append(Omitted(_is_run(record) and self._follows["count messages"], len(indexed)))
        return tuple(left)

    def _forms_of(self, log: Log, number: int) -> set[Frame]:
        """Return the forms in which the peers may have a frame. Each has the lowest possible `by`, the hardest case."""
        frame = log[number - 1]
        ends = [end for end in range(number, len(log) + 1) if isinstance(log[end - 1][0], Fold)]
        forms = {frame, *(self._compacted(number, frame, log[:end]) for end in ends)}
        for fold in self._possible_folds(log):
            if not self._follows["committed"]:
                forms.add(self._compacted(number, frame, (*log, (fold,))))
            if not self._follows["logged"]:
                forms.add((fold, *frame) if number == fold.upto + 1 else self._compacted(number, frame, (*log[:-1], (fold,))))
        return forms

    # Steps

    def steps(self, now: State) -> Iterator[tuple[str, State]]:
        yield from self._writer(now)
        number = len(now.copy) + 1
        if number <= (now.end if self._role == "backup" else len(now.log)):
            for frame in self._forms(now.log, number):
                is_plain = now.is_round_plain and (self._role != "backup" or frame == now.log[number - 1])
                wait_for = max(now.wait_for, _highest_by([frame]))
                then = now._replace(copy=(*now.copy, frame), wait_for=wait_for, is_round_plain=is_plain)
                yield f"the copy takes frame {number} as {frame}", then
        if self._role == "store" and not now.changed:
            yield from self._rewrites(now)
        if self._role == "backup" and len(now.copy) == now.end < len(now.log):
            yield "a round begins", now._replace(end=len(now.log), is_round_plain=True)
        if self._role == "verify" and not now.end and now.copy:
            yield "verify has checked its last frame", now._replace(end=len(now.copy))

    def _writer(self, now: State) -> Iterator[tuple[str, State]]:
        folds = len(folds_in(now.log))
        if (written := len(now.log) - folds) < len(SCRIPT):
            yield f"the writer commits frame {len(now.log) + 1}", now._replace(log=(*now.log, SCRIPT[written]))
        if folds < self._folds_max:
            # The computing store may lag. The copy's own folds need no step, because `check` shows that they are among these.
            for fold in {fold for end in range(len(now.log) + 1) for fold in self._possible_folds(now.log[:end])}:
                yield f"the writer commits {fold}", now._replace(log=(*now.log, (fold,)))

    def _rewrites(self, now: State) -> Iterator[tuple[str, State]]:
        for number, frame in enumerate(now.copy, 1):
            if (compacted := self._compacted(number, frame, now.copy)) != frame:
                yield f"the store compacts frame {number}", now._replace(changed=((number, compacted),))
            for form in self._forms(now.log, number) - {frame}:
                wait_for = max(now.wait_for, _highest_by([form])) if self._follows["repair waits"] else now.wait_for
                yield f"frame {number} is repaired as {form}", now._replace(changed=((number, form),), wait_for=wait_for)

    # Checks

    def check(self, now: State) -> None:
        follows, original = self._follows, now.log[: len(now.copy)]
        is_whole = len(now.copy) == len(now.log)
        if self._role == "store":
            has_waited = len(now.copy) >= min(now.wait_for, len(now.log))
            if has_waited or not follows["wait to answer"]:
                _check_answers(now.copy, now.held, original)
            if has_waited or not follows["wait to fold"]:
                self._check_folds(now.copy, original)
        elif self._role == "backup":
            if len(now.copy) == now.end and (now.is_round_plain or not follows["another round"]):
                _check_answers(now.copy, now.copy, original)
        elif self._role == "child":
            if is_whole:  # The parent may seal its log at any time.
                _check_answers(_inherited(now.copy), _inherited(now.copy), original)
            if is_whole or not follows["serve before folding"]:
                self._check_folds(now.copy, original)
        elif now.end and len(now.copy) >= (now.wait_for if follows["read on"] else _highest_by(now.copy[: now.end])):
            self._check_verify(now.copy[: now.end], folds_in(now.copy))

    def _check_folds(self, indexed: Log, original: Log) -> None:
        if wrong := {*self._possible_folds(indexed)} - {*self._possible_folds(original)}:
            raise Violation(f"lost: the copy computes {wrong}")

    def _check_verify(self, checked: Log, folds: tuple[Fold, ...]) -> None:
        """verify must accept the frames, and must notice two kinds of damage."""
        if not self._verifies(checked, folds):
            raise Violation("false alarm: verify refuses an intact log")
        without_first_run = tuple(tuple(Omitted(1, 0) if one == FIRST_RUN else one for one in frame) for frame in checked)
        if any(one.seq > 1 for one in _numbers_in(checked)) and self._verifies(without_first_run, ()):
            raise Violation("missed: verify accepts a gap without a fold")
        for fold in folds:
            for one in fold.numbers & _numbers_in(checked):
                wrong = fold._replace(numbers=fold.numbers - {one} | {one._replace(seq=one.seq + 1)})
                if self._verifies(checked, (*folds, wrong)):
                    raise Violation("missed: verify accepts a fold that contradicts a record")

    def _verifies(self, checked: Log, folds: tuple[Fold, ...]) -> bool:
        numbered = [(number, record) for number, record in records(checked) if isinstance(record, Numbered)]
        known = _numbers_in(checked).union(*(fold.numbers for fold in folds))
        seqs, numbers = {0, *(one.seq for one in known if _is_run(one))}, {(one.sender, one.n) for one in known}
        has_gap = any(
            (one.n > 1 and (one.sender, one.n - 1) not in numbers) or (_is_run(one) and one.seq - 1 not in seqs)
            for _, one in numbered
        )
        differs = any(
            fold.after < number <= fold.upto and one not in fold.numbers for fold in folds for number, one in numbered
        )
        return not (has_gap and self._follows["gap needs a fold"]) and not (differs and self._follows["compare folds"])


def _inherited(frames: Log) -> Log:
    """Return a child's frames. It recognizes the session's commits only if it has seen the session's name before them."""
    in_order = [record for _, record in records(frames)]
    if COMMIT not in in_order or any(isinstance(one, Numbered | Fold) for one in in_order[: in_order.index(COMMIT)]):
        return frames
    return tuple(tuple(record for record in frame if record != COMMIT) for frame in frames)


def _positions(frames: Log) -> list[tuple[int, int, Record]]:
    """Return where readers find the readable messages of all sessions."""
    first = _first_readable(frames)
    return [
        (number, _messages_in(frame[:at]), record)
        for number, frame in enumerate(frames, 1)
        for at, record in enumerate(frame)
        if isinstance(record, Other) or (isinstance(record, Numbered) and _is_run(record) and record.seq >= first)
    ]


@lru_cache(4096)
def _check_answers(indexed: Log, held: Log, original: Log) -> None:
    """Compare a copy with the original frames. A retry is answered from an indexed fold, or else from the journal."""
    answered = (_numbers_in(indexed) & _numbers_in(held)).union(*(fold.numbers for fold in folds_in(indexed)))
    if answered != _numbers_in(original):
        raise Violation(f"lost: a retry or the next message gets a wrong seq, because of {answered ^ _numbers_in(original)}")
    if _positions(held) != _positions(original) or [*map(_messages_in, held)] != [*map(_messages_in, original)]:
        raise Violation(f"wrong: readers get {_positions(held)} instead of {_positions(original)}")
    remaining = {one.seq for one in _numbers_in(held) if _is_run(one) and one.seq < _first_readable(held)}
    dropped = {one.seq for one in _numbers_in(original) - _numbers_in(held) if _is_run(one)}
    if max(dropped, default=0) > max(remaining, default=0):
        raise Violation("silent: a pattern reader passes removed messages, and meets no gap after them")


def explore(role: str, left_out: str = "", folds_max: int = 2) -> Collection[State]:
    """Visit and return all reachable states. Raises `Violation`."""
    model = Model(role, left_out, folds_max)
    return reachable(State(), model.steps, model.check)
