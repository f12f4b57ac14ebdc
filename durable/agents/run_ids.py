"""Gives each agent run of a handler an id that is equal in all attempts, and that ends the names of its steps. Pure.

An id has a digest of the run's *inputs*, and one of its *place*: its branch, its prompt without dates and times, and the number
of such runs that the branch has begun before. Each recorded id is taken once. A run takes the first of these that exists:

1. The recorded id with its inputs and its place.
2. A recorded id with its inputs, because a pool or a set moves work between branches.
3. The recorded id with its place, because a prompt may contain the time. If a later run has the inputs of that id, the answers
   have gone to the wrong run, which is an error.
4. A new id.

A run reserves the first kind of id when it begins, but takes one only at its first step. So a run that raises before that, and
therefore has no record, leaves the other runs' records alone.

A run's *setup* is its model, its tools, its session and so on. It is not part of the id, because a deploy may change it, but it
is recorded with the first response. If a run gets the record of another setup, and a run of that setup with the same inputs
gets none of its own, the answers have gone to the wrong run. That is an error too.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError

LABEL_CHARACTERS_MAX: Final = 200  # A step's name has at most 255.
_ID_AT_END: Final = re.compile(r" \[([0-9a-f]{16})-([0-9a-f]{16})\]$")
_DATES_AND_TIMES: Final = re.compile(r"\d{4}-\d\d-\d\d|\d\d?:\d\d(?::\d\d(?:\.\d+)?)?|\b(?:1[6-9]|2\d)\d{8}(?:\.\d+)?\b")


def digest(*parts: object) -> str:
    """Return 16 hexadecimal digits that identify the parts."""
    return blake2b(repr(parts).encode(), digest_size=8).hexdigest()


class RunId(NamedTuple):
    """Two digests."""

    inputs: str
    place: str

    def step_name(self, label: str) -> str:
        """Return the name of the run's step with this label."""
        if len(label) > LABEL_CHARACTERS_MAX:
            label = label[:LABEL_CHARACTERS_MAX] + digest(label)
        return f"{label} [{self.inputs}-{self.place}]"


@dataclass(eq=False)
class RunClaim:
    """One run's claim to an id."""

    ids: RunIds
    own: RunId  # The id with the run's inputs and its place.
    topic: str  # A digest of its inputs without dates and times.
    setup: str  # A digest.
    taken: RunId | None = None

    def settle(self) -> RunId:
        """Return the run's id. Raises `UsageError`."""
        if self.taken is None:
            self.taken = self.ids.take(self)
        return self.taken

    def check_setup(self, recorded: str | None) -> None:
        """Note the setup of the run's first recorded response, or None if there is no such response. Raises `UsageError`."""
        if recorded != self.setup:
            self.ids.mismatched(self, recorded)

    def end(self) -> None:
        """Note that the run has ended."""
        if self.taken is None:
            self.ids.release(self)


class RunIds:
    """The ids of one attempt's runs. `step_names` are those that earlier attempts have recorded."""

    def __init__(self, step_names: Iterable[str]) -> None:
        self._recorded = dict.fromkeys(RunId(*found.groups()) for found in map(_ID_AT_END.search, step_names) if found)
        self._by_inputs: dict[str, list[RunId]] = {}
        for one in self._recorded:
            self._by_inputs.setdefault(one.inputs, []).append(one)
        self._by_place = {one.place: one for one in self._recorded}
        self._holders: dict[RunId, RunClaim] = {}  # Of the reserved and the taken ids.
        self._guessed: set[str] = set()
        self._counts = Counter[str]()
        # By topic: the setups whose record went to a run of another setup, and those with a run that got no record of its own.
        self._given_away = defaultdict[str, set[str]](set)
        self._deprived = defaultdict[str, set[str]](set)

    def claim(self, branch: bytes, prompt: str, details: str, setup: str) -> RunClaim:
        """Note that a run begins. `details` tell runs with equal prompts apart, and may vary between attempts."""
        undated = _DATES_AND_TIMES.sub("", prompt)
        series = digest(branch, undated)
        self._counts[series] += 1
        own = RunId(digest(prompt, details), digest(series, self._counts[series]))
        claim = RunClaim(self, own, digest(undated, _DATES_AND_TIMES.sub("", details)), digest(setup))
        if own in self._recorded:
            self._holders.setdefault(own, claim)
        return claim

    def take(self, claim: RunClaim) -> RunId:
        """Return the id of a run that makes its first step. Raises `UsageError`."""
        chosen = claim.own if self._holders.get(claim.own) is claim else self._free_id(claim.own)
        self._check_setups(claim.topic)
        self._holders[chosen] = claim
        return chosen

    def release(self, claim: RunClaim) -> None:
        """Note that a run has ended without a step. A repetition of the run may then continue its record."""
        if self._holders.get(claim.own) is claim:
            del self._holders[claim.own]
            self._deprived[claim.topic].add(claim.setup)

    def mismatched(self, claim: RunClaim, recorded_setup: str | None) -> None:
        """Note that a run has got no record, or that of another setup. Raises `UsageError`."""
        if recorded_setup is not None:
            self._given_away[claim.topic].add(recorded_setup)
        self._deprived[claim.topic].add(claim.setup)
        self._check_setups(claim.topic)

    def _free_id(self, own: RunId) -> RunId:
        equal = [one for one in self._by_inputs.get(own.inputs, ()) if one not in self._holders]
        if equal:
            return own if own in equal else equal[0]
        if own.inputs in self._guessed:
            raise _mix_up("whose input differs only in times or in its context")
        if (placed := self._by_place.get(own.place)) is not None and placed not in self._holders:
            self._guessed.add(placed.inputs)
            return placed
        while own in self._holders:
            own = own._replace(place=digest(own.place))
        return own

    def _check_setups(self, topic: str) -> None:
        if self._given_away[topic] & self._deprived[topic]:
            raise _mix_up("which has the same input, but another model, session or configuration")


def _mix_up(difference: str) -> UsageError:
    text = f"an agent run got the recorded answers of another one, {difference}"
    return UsageError(f"{text}: keep the order of the runs, or pass a `name` to each `run_agent`")
