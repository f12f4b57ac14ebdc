"""Compares what an errand's caller has seen with what its steps have noted. It imports nothing from trilogue."""

import contextlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

WORDS = 5
FORWARD_STEPS = ("draft", "act")
Notes = list[tuple[str, str, Any]]
"""The step, "began" or "returned", and the step's decision or result, in the order in which they were written."""


@dataclass
class Seen:
    """What the caller of one errand has seen."""

    id: str
    events: dict[int, tuple[str, str]] = field(default_factory=dict)  # The step and the value of those that count.
    discarded: int = 0
    signals: dict[int, bool] = field(default_factory=dict)  # Whether each was stored.
    is_cancelled: bool | None = None  # What `cancel` has returned.
    is_stop_repeated: bool = False  # A repeated `cancel` returns False while the first one's compensation continues.
    result: list[int | None] | None = None  # None if the call has ended as cancelled.
    finished: int = 0  # From the actor's state.


def notes_in(path: Path) -> dict[str, Notes]:
    """Return the notes by actor id."""
    found = defaultdict(list)
    for line in path.read_text().splitlines():
        with contextlib.suppress(json.JSONDecodeError):  # A kill has cut the line short.
            id, *fields = json.loads(line)
            found[id].append(tuple(fields))
    return found


def anomalies_of(errands: Iterable[Seen], notes: Mapping[str, Notes], *, has_former_workers: bool = False) -> Iterator[str]:
    """Yield each guarantee that an errand has broken. A former worker may still begin work after its successor."""
    for seen in errands:
        own = notes[seen.id]
        found = [*_of_errand(seen, own, notes[f"courier of {seen.id}"]), *(() if has_former_workers else _of_order(own))]
        yield from (f"{text}: {seen}, {own}" for text in found)


def _of_order(notes: Notes) -> Iterator[str]:
    past = set()
    for name, what, _ in notes:
        if what == "began" and (name, "returned") in past:
            yield f"the recorded step {name} ran again"
        if what == "began" and name in FORWARD_STEPS and ("undo", "began") in past:
            yield f"the step {name} began after the stop"
        past.add((name, what))


def _of_errand(seen: Seen, notes: Notes, courier: Notes) -> Iterator[str]:
    results = {}
    for name, what, value in notes:
        if what == "returned" and results.setdefault(name, value) != value:
            yield f"the step {name} has two results"
    if len({value for name, what, value in notes if (name, what) == ("act", "began")}) > 1:
        yield "both a signal and its timeout have won"
    yield from _of_events(seen, results)
    yield from _of_end(seen, notes) if seen.result is not None else _of_stop(seen, notes, courier)


def _of_events(seen: Seen, results: dict[str, str]) -> Iterator[str]:
    by_step = defaultdict(list)
    for name, value in seen.events.values():
        by_step[name].append(value)
    for name in FORWARD_STEPS:
        text = results.get(name) or next((value.split()[0] for value in by_step[name]), "")
        if by_step[name] != [f"{text} {number}" for number in range(WORDS if name in results else len(by_step[name]))]:
            yield f"the reader has {by_step[name]} of the step {name}"
    if by_step[""] != ["begun", "waiting", "decided"][: len(by_step[""]) if seen.result is None else None]:
        yield f"the reader has {by_step['']} outside of steps"


def _of_end(seen: Seen, notes: Notes) -> Iterator[str]:
    received = [number for number in seen.result if number is not None]
    if received != [number for number, is_stored in seen.signals.items() if is_stored]:
        yield "the call has not received each stored signal once, in order"
    if ("act", "began", seen.result[0]) not in notes:
        yield "the result contradicts the decision"
    if seen.is_cancelled or any(name == "undo" for name, _, _ in notes):
        yield "the call has returned although it was stopped"
    if seen.finished != 1:
        yield f"the call counted {seen.finished} times"


def _of_stop(seen: Seen, notes: Notes, courier: Notes) -> Iterator[str]:
    begun = [name for name, what, _ in notes if what == "began"]
    if not (seen.is_cancelled or seen.is_stop_repeated) or seen.finished:
        yield "the call has ended as cancelled, but its caller or its state does not agree"
    if begun and not any(note[:2] == ("undone", "returned") for note in notes):
        yield "the compensation has not ended"
    if "second stop" in begun:
        yield "the stop was raised twice"
    if len({value for _, what, value in courier if what == "returned"}) > 1:
        yield "the courier has compensated twice"
