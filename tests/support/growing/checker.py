"""Replays each actor's calls on a plain list and dict, and compares all that callers saw. It imports nothing of the product.

An actor's *journal* lists the ids of the calls that have changed it, and its *version* is the journal's length. The call X may
schedule the call "X+".
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

MEMBERS = 12
KINDS = ("append", "append", "insert", "rewrite", "rewrite", "rewrite", "delete", "put", "note", "drop")


class Edit(NamedTuple):
    """A call's change. `at` selects the item and the key, and `size` is the length of the new text."""

    id: str
    kind: str
    at: int
    size: int
    fails: bool = False
    reminds_after_s: float | None = None

    def reminder(self) -> Edit:
        return Edit(f"{self.id}+", "append", self.at, 20)


def apply(edit: Edit, state: Any) -> None:
    """Change the `journal`, `turns`, `members` and `notes` of an actor or of a `Plain`."""
    turns, members, key = state.turns, state.members, f"m{edit.at % MEMBERS}"
    text, index = (f"{edit.id} " * edit.size)[: edit.size], edit.at % max(1, len(turns))
    state.journal.append(edit.id)
    state.notes.insert(edit.at % (len(state.notes) + 1), edit.id)
    if edit.kind == "append" or not turns:
        turns.append([edit.id, text])
    elif edit.kind == "insert":
        turns.insert(index, [edit.id, text])
    elif edit.kind == "rewrite":
        turns[index][1] = text
    elif edit.kind == "delete":
        del turns[index : index + 2]
    elif edit.kind == "put":
        members[key] = [text]
    elif edit.kind == "note":
        members.setdefault(key, []).append(edit.id)
    else:
        members.pop(key, None)


def glance(state: Any, at: int) -> list[Any]:
    """Return the version, and a sample of the contents that `at` selects."""
    turns, member = state.turns, state.members.get(f"m{at % MEMBERS}", [])
    texts = [*(turns[at % len(turns)] if turns else ()), *member, *state.notes[at % (len(state.notes) + 1) :][:2]]
    return [len(state.journal), len(turns), [*state.members], [[text[:16], len(text)] for text in texts]]


@dataclass
class Plain:
    notes: list[str]
    journal: list[str] = field(default_factory=list)
    turns: list[list[str]] = field(default_factory=list)
    members: dict[str, list[str]] = field(default_factory=dict)


def first_notes() -> list[str]:
    """Return what each actor begins with: a plain list that is too large to stay in a commit."""
    return [f"note {k} " * 30 for k in range(20)]


class Seen(NamedTuple):
    """The result of a call, or of a read-only call. It was made after the version `known` had been returned."""

    known: int
    at: int
    glance: list[Any]
    id: str = ""


@dataclass
class History:
    """What was done to one actor. Each edit's call has ended."""

    edits: dict[str, Edit] = field(default_factory=dict)
    seen: list[Seen] = field(default_factory=list)
    failed: set[str] = field(default_factory=set)

    def wanted(self) -> dict[str, Edit]:
        """Return the edits that must have taken effect."""
        edits = [one for one in self.edits.values() if not one.fails]
        return {one.id: one for one in edits + [one.reminder() for one in edits if one.reminds_after_s is not None]}


def anomalies_of(history: History, final: Plain) -> Iterator[str]:
    """Compare an actor's history with its final state."""
    wanted, counts = history.wanted(), Counter(final.journal)
    yield from (f"lost: {id}" for id in wanted if not counts[id])
    yield from (f"repeated: {id} ran {count} times" for id, count in counts.items() if count > 1)
    yield from (f"foreign: {id} failed, or was never called" for id in counts if id not in wanted)
    yield from (f"outcome: {id}" for id, edit in history.edits.items() if edit.fails != (id in history.failed))
    by_version = defaultdict(list)
    for one in history.seen:
        by_version[version := one.glance[0]].append(one)
        if version < one.known:
            yield f"stale: {one} misses a call that had returned"
        if version > len(final.journal) or (one.id and final.journal[version - 1] != one.id):
            yield f"result: {one} does not fit the journal"
    plain = Plain(first_notes())
    for id in [None, *final.journal]:
        if id in wanted:
            apply(wanted[id], plain)
        for one in by_version[len(plain.journal)]:
            if one.glance != glance(plain, one.at):
                yield f"result: {one} instead of {glance(plain, one.at)}"
    if plain != final or [*plain.members] != [*final.members]:
        yield "contents: the final state differs from the plain one"
