"""The durable collections give the results of `list` and `dict`, whatever fails, crashes or is written as a snapshot."""

import copy
from dataclasses import dataclass, field

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bounded_system import system_with
from sizes import examples
from trilogue.actors.protocol.limits import tuned
from trilogue.client import CallFailed, DurableDict, DurableList, TerminalError
from trilogue.cluster import App, Context, read_only
from trilogue.commits import state_log
from trilogue.commits.byte_delta import delta_bytes, patched
from trilogue.commits.large_delta import delta_with_tables
from trilogue.durable.states import StateCodec
from trilogue.testing import at_every_crash_point
from trilogue.values.collections import stored

pytestmark = pytest.mark.real_clock


@dataclass(order=True)
class Item:
    number: int
    notes: list[int] = field(default_factory=list)


# Each operation is an expression over the collection `c`, the integers `i`, `j` and `k`, and the new items `x` and `xs`.
ON_LIST = [
    *("c.append(x)", "c.extend(xs)", "c.__iadd__(xs) and None", "c.insert(i, x)", "c.pop()", "c.pop(i)", "c.remove(x)"),
    *("c[i]", "c[i:j]", "c[i:j:k]", "c.__setitem__(i, x)", "c.__setitem__(slice(i, j), xs)", "c.__delitem__(i)"),
    *("c.__setitem__(slice(i, j, k), xs)", "c.__delitem__(slice(i, j))", "c.__delitem__(slice(i, j, k))"),
    *("c[i].notes.append(j)", "[one.notes.append(k) for one in c[i:j]]", "c.reverse()", "c.sort()", "c.clear()"),
    *("x in c", "c.count(x)", "c.index(x, i, j)", "[*reversed(c)]", "c + xs", "xs + c", "c == xs", "c == copy.deepcopy(c)"),
    *("f'{c}'", "c * k", "c < xs", "xs <= c", "c > c[:i]", "c >= c.copy()", "c <= c[:]"),
]
ON_DICT = [
    *("c.__setitem__(i, x)", "c.update(enumerate(xs, i))", "c.setdefault(i, x)", "c.pop(i)", "c.pop(i, None)", "c.popitem()"),
    *("c[i]", "c.get(i)", "i in c", "c.__delitem__(i)", "c[i].notes.append(j)", "c.clear()", "[*reversed(c)]"),
    *("[one.notes.append(k) for one in c.values()]", "[*c.items()]", "c.pop(next(iter(c)))", "c | {i: x}", "{i: x} | c"),
    *("c.__ior__({i: x}) and None", "[*reversed(c.keys())]", "c == {i: x}", "c == copy.deepcopy(c)"),
    *("f'{c}'", "c.keys(), c.values(), c.items()", "[*reversed(c.items())]", "next(reversed(c.values())).notes.append(k)"),
]
small = st.integers(-12, 12)
operations = st.tuples(
    st.sampled_from([*(("items", one) for one in ON_LIST), *(("entries", one) for one in ON_DICT), ("plain", "c.extend(xs)")])
    | st.sampled_from([("items", "c.extend(xs)"), ("entries", "c.update(enumerate(xs, i))"), ("plain", "c.pop(i)")]),
    small,
    small,
    st.integers(-3, 3),
    st.lists(st.integers(0, 3), max_size=12),
)
events = st.tuples(st.lists(operations, max_size=6), st.sampled_from([False, False, False, True]))
"""(the operations, whether the event then fails)"""
TINY = tuned(chunk_bytes_max=150, log_record_bytes=80, log_tail_bytes_max=120, tail_snapshot_bytes_max=40, log_slack_bytes=0)
SETTINGS = {"deadline": None, "suppress_health_check": [HealthCheck.function_scoped_fixture, HealthCheck.too_slow]}


def run(state, some) -> list[str]:
    """Apply the operations, and describe each result or error."""
    results = []
    for (name, expression), i, j, k, numbers in some:
        xs = [*map(Item, numbers)]
        try:
            names = {"c": getattr(state, name), "i": i, "j": j, "k": k, "x": Item(k), "xs": xs, "copy": copy}
            results.append(repr(eval(expression, names)))  # noqa: S307
        except (LookupError, ValueError, StopIteration) as error:
            results.append(type(error).__name__)
    return results


def contents(state):
    return repr(([*state.items], [*state.entries.items()], state.plain))


@dataclass
class Expected:
    items: list = field(default_factory=list)
    entries: dict = field(default_factory=dict)
    plain: list = field(default_factory=list)


app = App("growing")


@app.actor
@dataclass
class Holder:
    items: DurableList[Item] = field(default_factory=DurableList)
    entries: DurableDict[int, Item] = field(default_factory=DurableDict)
    plain: list[Item] = field(default_factory=list)

    async def apply(self, ctx: Context, some: list, fails: bool) -> list[str]:
        results = run(self, some[:2])
        if len(some) > 4:
            await ctx.once("pause", int)
        results += run(self, some[2:])
        if fails:
            raise TerminalError("refused")
        return results

    @read_only
    def show(self) -> str:
        return contents(self)


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    monkeypatch.setattr(stored, "PAGE_ITEMS_MAX", 4)
    monkeypatch.setattr(stored, "PAGE_ITEMS_MAX", 4)


@pytest.mark.part("programs")
@settings(max_examples=examples(1500), **SETTINGS)
@given(st.lists(st.tuples(st.lists(events, max_size=3), st.booleans(), st.booleans()), max_size=12))
def test_a_state_that_is_loaded_from_its_change_log_equals_the_plain_one(commits):
    expected, chunks, former = Expected(), [], state_log.inline(b"")
    for some_events, splits, is_reloaded in commits:
        state, codec = former.state, StateCodec(Holder, splits=splits)
        holder = codec.load(state)
        for some, fails in some_events:
            changed = copy.deepcopy(expected)
            assert run(holder, some) == run(changed, some)
            if fails:
                break
            (state, holder), expected = codec.save(holder), changed
        if (write := state_log.next_write(former, state, TINY)) is None:
            former = state_log.inline(state)
            continue
        new = [chunk for append in write.appends.values() for chunk in append.chunks]
        former = write.stored(dict.fromkeys(write.appends, range(len(chunks) + 1, len(chunks) + len(new) + 1)))
        chunks += new
        reader = state_log.StateReader(former.packed)
        for first, last in reader.manifest.ranges:
            for chunk in chunks[first - 1 : last]:
                reader.add(chunk)
        assert reader.finish()
        read = reader.stored()
        assert contents(StateCodec(Holder).load(read.state)) == contents(expected)
        assert read.size_bytes == former.size_bytes
        former = read if is_reloaded else former
    assert contents(StateCodec(Holder).load(former.state)) == contents(expected)


@pytest.mark.part("programs")
@settings(max_examples=examples(40), **SETTINGS)
@given(st.lists(events, min_size=3, max_size=6))
def test_an_actor_equals_the_plain_one_after_failed_calls_and_a_crash_at_any_point(calls):
    @at_every_crash_point
    def check(system):
        holder, expected = system.client.actor(Holder, "a"), Expected()
        for some, fails in calls:
            if fails:
                with pytest.raises(CallFailed):
                    holder.apply(some, True)
            else:
                assert holder.apply(some, False) == run(expected, some)
            assert holder.show() == contents(expected)
        assert contents(app.state(system.client, "Holder/a")) == contents(expected)

    with system_with(TINY, app) as system:
        check(system)


@pytest.mark.part("programs")
@settings(max_examples=examples(500))
@given(st.randoms(use_true_random=True), st.sampled_from([1, 2, 256]), st.integers(0, 5))
def test_a_delta_restores_the_new_bytes_and_is_about_as_large_as_the_edits(random, letters, edits):
    def some(count):
        return bytes(random.randrange(letters) for _ in range(count))

    old = some(random.choice([0, 30, 20_000]))
    new = bytearray(old)
    for _ in range(edits):
        at = random.randint(0, len(new))
        new[at : at + random.choice([0, 1, 2_000])] = some(random.choice([0, 1, 100]))
    delta = delta_with_tables(old, bytes(new))
    assert patched(old, delta) == new
    assert delta_bytes(delta) <= 12 + 300 * edits
