"""The items of durable collections, when the code that uses them has fewer or more fields than the code that stored them."""

import copy
from dataclasses import dataclass, field, make_dataclass, replace
from typing import Any
from uuid import UUID, uuid4

import pydantic
import pytest

from trilogue.client import DurableDict, DurableList
from trilogue.durable.states import StateCodec, has_changed
from trilogue.values.collections.references import data_of

both_forms = pytest.mark.parametrize("splits", [True, False], ids=["apart", "in place"])


@dataclass
class Old:
    name: str
    rank: int = 0


@dataclass
class Owned(Old):
    owner: str = ""


@dataclass
class Tagged(Old):
    id: UUID = field(default_factory=uuid4)


class TaggedModel(pydantic.BaseModel):
    name: str
    rank: int = 0
    id: UUID = pydantic.Field(default_factory=uuid4)


@dataclass
class Migrated(Old):
    id: str = ""

    @staticmethod
    def __migrate__(fields):
        return {"id": uuid4().hex} | fields


def board(item, sequence=DurableList, mapping=DurableDict):
    hints = {
        "a": sequence[item],
        "b": sequence[item],
        "optional": sequence[item | None],
        "d": mapping[str, item],
        "nested": mapping[str, sequence[item]],
        "plain": list[item],
        "named": dict[str, item],
        "anything": list[Any],
    }
    return make_dataclass("Board", [(name, hint, field(default_factory=hint)) for name, hint in hints.items()])


def after(kind, stored, *events, splits=True, **options):
    """Return the serialized state after these events of one call. Each is a statement about the state `s`."""
    codec = StateCodec(kind, splits=splits, **options)
    state = codec.load(stored)
    for event in events:
        names = {"s": state, "L": type(state.a), "copy": copy, "replace": replace, "Old": Old, "Owned": Owned}
        exec(event, names)
        stored, state = codec.save(state)
    return stored


FILL = """
new = lambda name: Owned(name, ord(name), name.upper())
s.a += map(new, "abc")
s.d.update(x=new("x"), y=new("y"))
s.nested["n"] = L(map(new, "mn"))
"""
MOVES = [
    *("s.b.append(s.a.pop(0))", "s.d['z'] = s.a.pop()", "s.a.insert(1, s.d.pop('x'))", "s.plain.append(s.a.pop())"),
    *("s.a += s.plain; s.plain.clear()", "s.a = s.a[1:]", "s.b = L(s.a[::-1])", "s.plain = s.a", "s.b = s.plain"),
    *("s.optional = s.a", "s.a, s.b = s.b, s.a", "s.b = s.a.copy()", "s.b = s.a * 2 + s.plain", "s.named = s.d | {}"),
    *("s.a.sort(key=lambda one: -one.rank)", "s.a.reverse()", "s.b += s.d.values(); s.d.clear()", "s.anything += s.a"),
    *("s.nested['n'].append(s.a.pop())", "s.a.append(s.nested['n'].pop())", "s.nested['o'] = s.a[:2]", "s.b = s.nested['n']"),
    *("s.d = {one.name: one for one in s.a}", "s.nested['o'] = s.a", "s.plain = s.nested.pop('n')"),
]
REPLACEMENTS = [
    *("s.a = [replace(one, rank=0) for one in s.a]", "s.a = L(replace(one, rank=0) for one in s.a)", "s.d['x'] = Old('z')"),
    *("s.d = {key: replace(one) for key, one in s.d.items()}", "s.d['x'] = replace(s.d.pop('x'))", "s.a[0] = Old('a')"),
    *("s.a.insert(1, replace(s.a.pop(1)))", "s.nested['n'][0] = replace(s.nested['n'][0])", "s.a[0]; s.a[0] = Old('z')"),
    *("s.b.append(s.d['x']); s.d['x'] = Old('z')", "s.b += s.named.values(); s.named['q'] = Old('z')"),
    "s.nested['n'] = [replace(one) for one in s.nested['n']]",
    "s.a = copy.deepcopy(s.a); s.a[0] = replace(s.a[0]); s.a[2] = replace(s.a[2])",
]


@pytest.mark.part("programs")
@both_forms
@pytest.mark.parametrize("more", ["", "s.plain.append(new('p')); s.named['q'] = new('q')"], ids=["only items", "also fields"])
def test_unknown_fields_end_up_where_they_do_with_plain_collections(splits, more):
    kinds = [(board(Owned, *classes), board(Old, *classes)) for classes in [(DurableList, DurableDict), (list, dict)]]
    for event in MOVES + REPLACEMENTS:
        for events in ([event], ["s.a[2].rank += 1", event]):
            durable, plain = (
                after(old, after(new, b"", FILL + more, splits=splits), *events, splits=splits) for new, old in kinds
            )
            assert data_of(durable) == data_of(plain), events


def test_a_deep_copy_of_a_collection_has_the_unknown_fields_of_read_and_unread_items():
    stored = after(board(Old), after(board(Owned), b"", FILL), "s.a[0].rank = 1; s.plain += copy.deepcopy(s.a)")
    assert [one["owner"] for one in data_of(stored)["plain"]] == ["A", "B", "C"]


def old_items(count, splits=True):
    fill = f"s.a += [Old('a')] * {count}; s.d.update((str(k), Old('a')) for k in range({count})); s.nested['n'] = s.a[:2]"
    return after(board(Old), b"", fill, splits=splits)


def ids_in(state):
    return [one.id for one in (*state.a, *state.d.values(), *state.nested["n"])]


def stored_ids(stored):
    data = data_of(stored)
    return [UUID(one["id"]) for one in (*data["a"], *data["d"].values(), *data["nested"]["n"]) if "id" in one]


@both_forms
@pytest.mark.parametrize("item", [Tagged, TaggedModel, Migrated])
def test_reading_a_random_default_is_no_change(item, splits):
    kind, stored = board(item), old_items(3, splits)
    state = StateCodec(kind).load(stored)
    shown = repr(state)
    assert len({*ids_in(state)}) == 8
    assert repr(state.a) in shown
    assert not has_changed(kind, state, stored)


@pytest.mark.parametrize("item", [Tagged, TaggedModel, Migrated])
def test_reads_agree_on_a_random_default_and_a_real_change_is_still_found(item):
    kind, stored = board(item), old_items(3)
    first, second = StateCodec(kind).load(stored), StateCodec(kind).load(stored)
    assert (first.a[1].id, first.d["1"].id) == (second.a[1].id, second.d["1"].id)
    first.a[1].name = "b"
    assert has_changed(kind, first, stored)


@pytest.mark.part("programs")
@pytest.mark.parametrize("item", [Tagged, TaggedModel])
def test_each_change_stores_a_bounded_number_of_the_defaults_that_reads_have_seen(item):
    kind, stored = board(item), old_items(1200)
    seen = ids_in(StateCodec(kind).load(stored))
    assert after(kind, stored, "len(s.a)") is stored
    stored = after(kind, stored, "s.anything.append(1)")
    assert len(stored_ids(stored)) == 1000
    stored = after(kind, stored, "s.a[:0] = s.a[-5:]", "del s.a[:5]")
    assert stored_ids(stored) == seen
    assert all(one["rank"] == 0 for one in data_of(stored)["a"])


def test_storing_defaults_fails_no_call():
    stored = old_items(50)
    unfit = make_dataclass("Unfit", [("name", int)], bases=(Tagged,))
    assert not stored_ids(after(board(unfit), stored, "s.anything.append(1)"))
    assert len(data_of(after(board(Tagged), stored, "del s.a[0]", bytes_max=stored.size_bytes))["a"]) == 49
