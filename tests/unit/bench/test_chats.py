"""The checks of the workload `growing-chat`, against chats in memory that a killed worker damages."""

import asyncio
import collections
import contextlib
from multiprocessing import Pipe

import pytest

from trilogue.bench.load.chats import Chats, measure
from trilogue.bench.load.subprocesses import Parent
from virtual_time import monotonic_ns


def measured(damage, *, in_bulk=False):
    """Fill a chat with 1,500 turns, and run one round. The first kill applies `damage` to the longest chat."""
    stored, damages = collections.defaultdict(list), [damage]

    async def say(name, turn):
        stored[name].append(turn)
        return stored[name][-20:]

    async def page(name, first):
        return stored[name][first : first + 1_000]

    async def extend(name, turns):
        stored[name] += turns

    async def replace_worker():
        if damages:
            damages.pop()(max(stored.values(), key=len))
        return monotonic_ns()

    chats = Chats(say, page, extend if in_bulk else None, replace_worker)
    return asyncio.run(measure(Parent(Pipe()[0]), lambda: contextlib.nullcontext(chats), 1_500, 0)), stored


@pytest.mark.parametrize("in_bulk", [False, True])
def test_both_chats_get_the_same_number_of_timed_calls_with_distinct_turns_of_200_bytes(in_bulk):
    sample, stored = measured(lambda turns: None, in_bulk=in_bulk)
    assert (len(sample.empty_ns), len(sample.grown_ns), len(sample.loads_ns), sample.verdict.examples) == (50, 50, 5, [])
    assert sorted(map(len, stored.values())) == [20 + 50, 1_500 + 50 + 5]
    texts = {turn.text for turns in stored.values() for turn in turns}
    assert len(texts) == 1_625
    assert {len(text.encode()) for text in texts} == {200}


@pytest.mark.parametrize("position", [3, -3], ids=["an old turn", "a recent turn"])
@pytest.mark.parametrize("kind", ["lost", "duplicated", "reordered"])
def test_a_turn_that_a_kill_damages_is_reported(kind, position):
    damages = {
        "lost": lambda turns: turns.pop(position),
        "duplicated": lambda turns: turns.insert(position, turns[position]),
        "reordered": lambda turns: turns.insert(position - 1, turns.pop(position)),
    }
    sample, _ = measured(damages[kind])
    assert sample.verdict.examples[0].startswith(f"{kind}: grown")
