"""Gives each agent run of a handler an id that is equal in all attempts, and that ends the names of its steps.

An id has a digest of the run's *inputs*, and one of its *turn*: its branch, its prompt without dates and times, and the number
of such runs that the branch has begun before. A run finds its recorded id as an awaited call finds its record (``matching``),
so its prompt may change. The steps of runs are no landmarks for that. A named run takes only the id with its name, or the one
that it would have without a name.

A run takes an id only at its first step. So a run that raises before that, and therefore has no record, leaves the other runs'
records alone.

A run's *setup* is its model, its tools, its session and so on. It is not part of the id, because a deploy may change it, but it
is recorded with the first response. If a run gets the record of another setup, and a run of that setup with the same inputs
gets none of its own, the answers have gone to the wrong run. This code then cannot continue the call.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Awaitable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple

from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.matcher import Matcher
from trilogue.durable.replay.matching.records import Record, Seeker
from trilogue.durable.replay.matching.review import Occasion

LABEL_CHARACTERS_MAX: Final = 200  # A step's name has at most 255.
_ID_AT_END: Final = re.compile(r" \[([0-9a-f]{16})-([0-9a-f]{16})\]$")
_HISTORY_STEP: Final = re.compile(r"history \w+ \d+ of [0-9a-f]{16}")  # See ``thread_steps``.
_DATES_AND_TIMES: Final = re.compile(r"\d{4}-\d\d-\d\d|\d\d?:\d\d(?::\d\d(?:\.\d+)?)?|\b(?:1[6-9]|2\d)\d{8}(?:\.\d+)?\b")


def digest(*parts: object) -> str:
    """Return 16 hexadecimal digits that identify the parts."""
    return blake2b(repr(parts).encode(), digest_size=8).hexdigest()


class RunId(NamedTuple):
    """Two digests."""

    inputs: str
    turn: str

    def __str__(self) -> str:
        return f"{self.inputs}-{self.turn}"

    def step_name(self, label: str) -> str:
        """Return the name of the run's step with this label."""
        if len(label) > LABEL_CHARACTERS_MAX:
            label = label[:LABEL_CHARACTERS_MAX] + digest(label)
        return f"{label} [{self}]"


class RunTraits(NamedTuple):
    """What the journal notes of a run beside its id. A run takes only the record of an agent with its name."""

    agent: str  # Empty for a named run, which may get another agent.
    prompt: str  # A digest, without dates and times. It may raise a doubt, but chooses no record.


class RunInputs(NamedTuple):
    """The descriptions of a run. `details` tell runs with equal prompts apart, and may vary between attempts."""

    agent: str
    prompt: str
    details: str
    setup: str


@dataclass(eq=False)
class RunClaim:
    """One run's claim to an id."""

    ids: RunIds
    own: RunId  # The id with the run's inputs and its turn.
    traits: RunTraits
    topic: str  # A digest of its inputs without dates and times.
    setup: str  # A digest.
    unnamed: RunClaim | None = None  # Set if the run has a name: what it would claim without one.
    taken: RunId | None = None
    is_edited: bool = False  # True while it has got only recorded responses, which a run with another setup has requested.

    def settle(self) -> Awaitable[None]:
        """See `RunIds.settle`."""
        return self.ids.settle(self)

    def check_setup(self, recorded: str | None) -> None:
        """Note the setup of the run's first recorded response, or None if there is no such response. Raises `UsageError`."""
        if recorded != self.setup:
            self.is_edited = recorded is not None
            self.ids.mismatched(self, recorded)

    def end(self) -> None:
        """Note that the run has ended."""
        if self.taken is None:
            self.ids.release(self)


class RunIds:
    """The ids of one attempt's runs."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._bounds = attempt.landmarks.bounds_without(_is_part_of_run)
        first_steps: dict[RunId, str] = {}
        for entry in attempt.journal.entries:
            if entry.kind in (REQUESTED, RETURNED) and isinstance(entry.subject, str) and (id := _id_in(entry.subject)):
                first_steps.setdefault(id, entry.subject)
        self._has_traits = all(attempt.journal.get(Kind.RUN, str(id)) for id in first_steps)  # A journal may lack them.
        self._recorded = {id: self._record_of(id, name) for id, name in first_steps.items()}
        self._by_turn = {id.turn: record for id, record in self._recorded.items()}
        self._matcher = Matcher(self._recorded.values(), attempt.journal, attempt.landmarks, attempt.own_findings())
        attempt.reviews.append(self._matcher.review)
        self._taken: set[RunId] = set()
        self._counts = Counter[str]()
        # By topic: the setups whose record went to a run of another setup, and those with a run that got no record of its own.
        self._given_away = defaultdict[str, set[str]](set)
        self._deprived = defaultdict[str, set[str]](set)

    def _record_of(self, id: RunId, first_step: str) -> Record:
        origin, position = self._attempt.journal.origin_of(first_step), self._attempt.landmarks.positions.get(first_step, 1)
        entry = self._attempt.journal.get(Kind.RUN, str(id)) if self._has_traits else None
        traits = RunTraits("", id.turn) if entry is None else RunTraits(*entry.value[: len(RunTraits._fields)])
        call = _as_call(
            id, traits, origin.branch, f"the recorded run of the agent {traits.agent!r}" if entry else "a recorded agent run"
        )
        return Record(first_step, call, self._bounds.section_at(position, is_inserted=origin.is_inserted))

    def claim(self, branch: bytes, inputs: RunInputs, name: str | None) -> RunClaim:
        """Note that a run begins."""
        if name is None:
            return self._claim(inputs, digest(branch, _DATES_AND_TIMES.sub("", inputs.prompt)))
        series = digest(name.encode(errors="surrogatepass"), _DATES_AND_TIMES.sub("", name))
        claim = self._claim(RunInputs("", name, "", inputs.setup), series)
        claim.unnamed = self._claim(inputs, "")
        return claim

    def _claim(self, inputs: RunInputs, series: str) -> RunClaim:
        self._counts[series] += 1
        own = RunId(digest(inputs.prompt, inputs.details), digest(series, self._counts[series]))
        topic = digest(_DATES_AND_TIMES.sub("", inputs.prompt), _DATES_AND_TIMES.sub("", inputs.details))
        traits = RunTraits(inputs.agent[:LABEL_CHARACTERS_MAX], digest(_DATES_AND_TIMES.sub("", inputs.prompt)))
        return RunClaim(self, own, traits, topic, digest(inputs.setup))

    async def settle(self, claim: RunClaim) -> None:
        """Give a run its id. If that needs a choice, wait until the other branches have theirs. Raises `UsageError`."""
        if claim.taken is None and self._recorded:
            if (record := self._matcher.at_once(self._seeker_of(claim))) is not None:
                self._give(claim, record)
            else:
                with self._attempt.request() as request:
                    await self._attempt.defer(request)
                    self.take(claim)
        self.take(claim)

    def take(self, claim: RunClaim) -> RunId:
        """Return the run's id, and choose it now if it has none. Raises `UsageError`."""
        if claim.taken is not None:
            return claim.taken
        if not self._recorded:
            return self._give(claim, None)
        attempt, seeker = self._attempt, self._seeker_of(claim)
        branch = attempt.branches.current()
        record = attempt.match_at_last(branch, self._matcher, seeker)
        if record is None and claim.unnamed is not None:
            agent = claim.unnamed.traits.agent if self._has_traits else ""
            seeker.call = seeker.call._replace(method=agent, digest=claim.unnamed.own.inputs.encode())
            if (record := attempt.match_at_last(branch, self._matcher, seeker)) is not None:
                claim.topic = claim.unnamed.topic
        if record is not None and record.is_contested:
            attempt.review(Occasion.WORK)  # Two runs must not share their steps, so the restart is due at once.
        return self._give(claim, record)

    def _seeker_of(self, claim: RunClaim) -> Seeker:
        """A run's first step may be that of any of its tasks, so the turn says better than the branch whose a record is."""
        branch, likely = self._attempt.branches.current(), self._recorded.get(claim.own) or self._by_turn.get(claim.own.turn)
        traits = claim.traits if self._has_traits else RunTraits("", claim.own.turn)
        label = f"the run of the agent {(claim.unnamed or claim).traits.agent!r}"
        call = _as_call(claim.own, traits, branch.id if likely is None else likely.call.branch, label)
        return Seeker(call, self._bounds.among(branch.passed), is_unique=True, is_named=claim.unnamed is not None)

    def _give(self, claim: RunClaim, record: Record | None) -> RunId:
        id = claim.own if record is None else _id_in(record.subject)
        assert id is not None
        while record is None and (id in self._taken or id in self._recorded):
            id = id._replace(turn=digest(id.turn))
        self._check_setups(claim.topic)
        if record is None:
            self._attempt.record_matches([JournalEntry(Kind.RUN, str(id), 0, claim.traits)])
        self._taken.add(id)
        claim.taken = id
        return id

    def release(self, claim: RunClaim) -> None:
        """Note that a run has ended without a step. A repetition of the run may then continue its record."""
        if claim.own in self._recorded and claim.own not in self._taken:
            self._deprived[claim.topic].add(claim.setup)

    def mismatched(self, claim: RunClaim, recorded_setup: str | None) -> None:
        """Note that a run has got no record, or that of another setup. Raises `UsageError`."""
        if recorded_setup is not None:
            self._given_away[claim.topic].add(recorded_setup)
        self._deprived[claim.topic].add(claim.setup)
        self._check_setups(claim.topic)

    def _check_setups(self, topic: str) -> None:
        if self._given_away[topic] & self._deprived[topic]:
            text = "an agent run got the recorded answers of another one with the same input"
            advice = "restore the order of these runs. To let it vary, pass a `name` to each `run_agent` from the start"
            raise self._attempt.cannot_continue(f"{text}, but another model, session or configuration: {advice}")


def _id_in(subject: Subject) -> RunId | None:
    """Return the id of the run to which a step or a sleep belongs."""
    found = _ID_AT_END.search(subject.decode(errors="replace") if isinstance(subject, bytes) else str(subject))
    return None if found is None else RunId(*found.groups())


def _is_part_of_run(subject: Subject) -> bool:
    return _id_in(subject) is not None or (isinstance(subject, str) and _HISTORY_STEP.fullmatch(subject) is not None)


def _as_call(id: RunId, traits: RunTraits, branch: bytes | None, label: str) -> CallRecord:
    return CallRecord("", traits.agent, id.inputs.encode(), branch, traits.prompt.encode(), preview=label)
