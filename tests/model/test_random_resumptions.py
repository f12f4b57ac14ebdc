"""Calls fail at random, and operators resume them while workers crash: in deep trees, and in `agency_histories.py`."""

import asyncio
import logging
import random
from collections import defaultdict
from dataclasses import dataclass, field

import agency_histories
import pytest
from agency_histories import History

from sizes import sizes
from trilogue import App, Context, RetryPolicy, retried
from trilogue.testing import TestSystem

app = App("trees")
failures_left: dict[tuple[str, str], int] = {}
keys: dict[str, set[str]] = defaultdict(set)
ACTORS_PER_LEVEL = 3


def actor_of(path):
    """Calls share actors, but only within a level, so that they cannot deadlock."""
    return f"{len(path)}-{random.Random(path).randrange(ACTORS_PER_LEVEL)}"


def children_of(path):
    return [] if len(path) > 4 else [path + letter for letter in "abc"[: random.Random(path).randrange(4)]]


def tree_of(path):
    return [path, *(node for child in children_of(path) for node in tree_of(child))]


def maybe_fail(path, place):
    if failures_left.get((path, place)):
        failures_left[path, place] -= 1
        raise KeyError(path)


@app.actor
@dataclass
class Node:
    done: list[str] = field(default_factory=list)

    @retried(RetryPolicy(attempts=1))
    async def run(self, ctx: Context, path: str) -> int:
        maybe_fail(path, "start")
        await ctx.once("charge", keys[path].add, ctx.key)
        maybe_fail(path, "charged")
        calls = [(ctx.actor(Node, actor_of(child)).run.options(timeout_s=None), child) for child in children_of(path)]
        match random.Random(f"way {path}").randrange(3):
            case 0:
                counts = [await run(child) for run, child in calls]
            case 1:
                # Without `return_exceptions`, one failure would stop the other children.
                counts = await asyncio.gather(*(run(child) for run, child in calls), return_exceptions=True)
                for error in (one for one in counts if isinstance(one, Exception)):
                    raise error
            case _:
                handles = [await run.start(child) for run, child in calls]
                await ctx.sleep("meanwhile", 60)
                counts = [await handle.result() for handle in handles]
        maybe_fail(path, "end")
        self.done.append(path)
        return 1 + sum(counts)


def explore(seed):
    dice, roots = random.Random(seed), [f"{seed:02}{letter}"[-3:] for letter in "xy"]
    nodes = [node for root in roots for node in tree_of(root)]
    keys.clear()
    failures_left.clear()
    failures_left.update(
        {(node, place): dice.choice([0, 0, 0, 1, 2]) for node in nodes for place in ("start", "charged", "end")}
    )
    with TestSystem(app, partitions=2) as system:
        for root in roots:
            system.client.actor(Node, actor_of(root)).run.start(root)
        for _ in range(10 * len(nodes)):
            system.advance(seconds=dice.choice([0, 30, 600]))
            failed = app.calls(system.client, status="failed")
            if not failed and not app.calls(system.client):
                break
            app.resume(system.client, dice.sample(failed, dice.randint(0, len(failed))))
            if dice.random() < 0.3:
                system.crash()
        done = [path for id in app.ids(system.client, Node) for path in app.state(system.client, f"Node/{id}").done]
    assert sorted(done) == sorted(nodes)
    assert {node: len(keys[node]) for node in nodes} == dict.fromkeys(nodes, 1)


@sizes("seeds", ci=4, long=100)
def test_each_call_takes_effect_once_and_under_one_key(seeds, caplog):
    caplog.set_level(logging.CRITICAL)
    for seed in range(seeds):
        explore(seed)


@pytest.mark.case("3", marks=pytest.mark.part("gate"))
@pytest.mark.parametrize("seed", [3, 6, 10])
def test_no_history_of_the_agency_ends_wrong_or_stuck(seed, caplog):
    caplog.set_level(logging.CRITICAL)
    history = History(seed)
    assert history.play() == [], "\n".join(history.story)


def test_the_model_of_the_agency_detects_an_operator_who_always_goes_on_anyway(monkeypatch, caplog):
    caplog.set_level(logging.CRITICAL)
    monkeypatch.setattr(agency_histories, "choice_for", lambda *_: "anyway")
    assert any(fault.endswith("ticket after the refund") for fault in History(5).play())
