"""Gives each agent run of a handler an id that is equal in all attempts, and that ends the names of its steps. Pure.

An id has a digest of the run's *inputs*, and one of its *place*: its branch, its prompt without dates and times, and the number
of such runs that the branch has begun before. Each recorded id is taken once. A run takes the first of these that exists:

1. The recorded id with its inputs and its place.
2. A recorded id with its inputs, because a pool or a set moves work between branches.
3. The recorded id with its place, because a prompt may contain the time. If a later run has the inputs of that id, the answers
   have gone to the wrong run, which is an error.
4. A new id.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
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


class RunIds:
    """The ids of one attempt's runs. `step_names` are those that earlier attempts have recorded."""

    def __init__(self, step_names: Iterable[str]) -> None:
        recorded = dict.fromkeys(RunId(*found.groups()) for found in map(_ID_AT_END.search, step_names) if found)
        self._by_inputs: dict[str, list[RunId]] = {}
        for one in recorded:
            self._by_inputs.setdefault(one.inputs, []).append(one)
        self._by_place = {one.place: one for one in recorded}
        self._taken: set[RunId] = set()
        self._guessed: set[str] = set()
        self._counts = Counter[str]()

    def take(self, branch: bytes, prompt: str, details: str = "") -> RunId:
        """Return the id of a run that begins. `details` tell runs with equal prompts apart, and may vary between attempts."""
        series = digest(branch, _DATES_AND_TIMES.sub("", prompt))
        self._counts[series] += 1
        own = RunId(digest(prompt, details), digest(series, self._counts[series]))
        equal = [one for one in self._by_inputs.get(own.inputs, ()) if one not in self._taken]
        if equal:
            chosen = own if own in equal else equal[0]
        elif own.inputs in self._guessed:
            text = "an agent run got the recorded answers of another one, whose input differs only in times or in its context"
            raise UsageError(f"{text}: keep the order of the runs, or pass a `name` to each `run_agent`")
        elif (placed := self._by_place.get(own.place)) is not None and placed not in self._taken:
            chosen = placed
            self._guessed.add(placed.inputs)
        else:
            chosen = own
            while chosen in self._taken:
                chosen = chosen._replace(place=digest(chosen.place))
        self._taken.add(chosen)
        return chosen
