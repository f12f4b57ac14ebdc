"""Gives each agent run of a handler an id that is equal in all attempts, and that ends the names of its steps.

A run finds its recorded id as a call finds its record (``lookup``). Its arguments are its agent's name and its input. Its
instructions, its context and its *setup*, such as its model and its tools, may change. They only tell equal runs apart.

A run takes an id only at its first step or guardrail. So a run that raises before that leaves the other runs' records alone.
"""

import re
from collections import Counter
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple

from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.call_records import PREVIEW_CHARACTERS_MAX
from trilogue.durable.replay.matching.lookup import Record, Wanted
from trilogue.durable.replay.old_journals import without_times

LABEL_CHARACTERS_MAX: Final = 200  # A step's name has at most 255.
_ID_AT_END: Final = re.compile(r" \[([0-9a-f]{16})-([0-9a-f]{16})\]$")
_TARGET: Final = "an agent's run"


def digest(*parts: object) -> str:
    """Return 16 hexadecimal digits that identify the parts."""
    return blake2b(repr(parts).encode(), digest_size=8).hexdigest()


class RunId(NamedTuple):
    """A digest of the run's name or else its inputs, and one of its number among such runs of its branch."""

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
    """What the journal notes of a run beside its id. A stored one may have only the first two fields."""

    agent: str  # Empty for a named run.
    prompt: str  # A digest of the name, or else of the input.
    keys: tuple[bytes, ...] = ()  # For the ``lookup``.
    branch: bytes | None = None
    label: str = "a recorded run of an agent"


class RunInputs(NamedTuple):
    """The descriptions of a run. Only `prompt` is compared, and `shown` is the part of it that a reason shows."""

    agent: str
    prompt: str
    details: str
    setup: str
    shown: str


@dataclass(eq=False)
class RunClaim:
    """One run's claim to an id."""

    ids: RunIds
    own: RunId  # The id that it gets if it is new.
    traits: RunTraits
    wanted: Wanted
    setup: str  # A digest.
    taken: RunId | None = None
    is_edited: bool = False  # True while it has got only recorded responses, which a run with another setup has requested.

    async def settle(self) -> None:
        """Give the run its id, unless it has one."""
        if self.taken is None:
            await self.ids.attempt.find(self.wanted)
            self.ids.take(self)


class RunIds:
    """The ids of one attempt's runs."""

    def __init__(self, attempt: Attempt) -> None:
        self.attempt = attempt
        self._ids: set[RunId] = set()
        self._counts = Counter[str]()
        lookup = attempt.premises.lookup
        for entry in attempt.journal.entries:
            if entry.kind in (REQUESTED, RETURNED) and (id := _id_in(entry.subject)) and id not in self._ids:
                self._ids.add(id)
                lookup.add(self._record_of(id, entry.subject))
        # A run has an id but no step during its guardrails. Without a record, it would replace that of a run within them.
        for entry in attempt.journal.entries:
            if entry.kind == Kind.RUN and (id := _id_in(subject := f" [{entry.subject!s}]")) and id not in self._ids:
                self._ids.add(id)
                lookup.add(self._record_of(id, subject))

    def _record_of(self, id: RunId, first_request: Subject) -> Record:
        journal = self.attempt.journal
        if (entry := journal.get(Kind.RUN, str(id))) is None:
            call = _as_call(id, RunTraits("unknown", ""))
            return Record(call, [id.inputs.encode()], subject=first_request, is_comparable=False)
        traits = RunTraits(*entry.value[: len(RunTraits._fields)])
        keys = traits.keys or [id.inputs.encode(), b"undated " + traits.prompt.encode()]
        return Record(_as_call(id, traits), keys, subject=first_request, is_comparable=bool(traits.keys or traits.agent))

    def claim(self, branch: bytes, inputs: RunInputs, name: str | None) -> RunClaim:
        """Note that a run begins."""
        series = digest(branch, inputs.prompt) if name is None else digest(name.encode(errors="surrogatepass"), name)
        self._counts[series] += 1
        unnamed = digest(inputs.prompt, inputs.details)
        own = RunId(unnamed if name is None else digest(name, ""), digest(series, self._counts[series]))
        keys = digest(unnamed, inputs.setup).encode(), digest(inputs.prompt).encode()
        agent = inputs.agent[:LABEL_CHARACTERS_MAX]
        label = f"the run of the agent {agent!r} with {inputs.shown[:PREVIEW_CHARACTERS_MAX]}"
        traits = RunTraits(agent if name is None else "", digest(name or inputs.prompt), keys, branch, label)
        stored = own.inputs.encode(), unnamed.encode(), b"undated " + digest(without_times(inputs.prompt)).encode()
        return RunClaim(self, own, traits, Wanted(_as_call(own, traits), [*keys, *stored]), digest(inputs.setup))

    def take(self, claim: RunClaim) -> RunId:
        """Return the id of a run that has looked for its record."""
        if claim.taken is None and claim.wanted.record is not None:
            claim.taken = _id_in(claim.wanted.record.subject)
        if claim.taken is None:
            id = claim.own
            while id in self._ids:
                id = id._replace(turn=digest(id.turn))
            self._ids.add(id)
            self.attempt.recorder.add(JournalEntry(Kind.RUN, str(id), 0, claim.traits))
            claim.taken = id
        return claim.taken


def _id_in(subject: Subject) -> RunId | None:
    """Return the id of the run to which a step or a sleep belongs."""
    found = _ID_AT_END.search(subject.decode(errors="replace") if isinstance(subject, bytes) else str(subject))
    return None if found is None else RunId(*found.groups())


def _as_call(id: RunId, traits: RunTraits) -> CallRecord:
    return CallRecord("", _TARGET, b"", traits.branch, name="" if traits.agent else id.inputs, preview=traits.label)
