"""A random concurrent method that is interrupted at any point does in its next attempt what it did before.

`python tests/model/test_random_methods.py FIRST [LAST]` runs other seeds, and minimises each method that fails.
"""

from __future__ import annotations

import itertools
import logging
import sys
from collections import Counter
from random import Random

import pytest
from random_methods import KINDS, Register, Subject, World, app, generate, outside

from sizes import full_size
from trilogue.client import CallFailed
from trilogue.testing import NotSettled, TestSystem

CRASHES = ("before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send")
OUTAGES = ("work", "method")
SMALL_SEEDS = (5, 6, 8)
CI_SEEDS = range(28)

# A failed `gather` leaves its other branches running.
pytestmark = pytest.mark.filterwarnings("ignore:the task .* outlives the handler")


def call_and_check(system, world):
    handle = system.client.actor(Subject, "1").run.start()
    try:
        system.advance(10)
        world.require(handle.done(), "the call has not ended")
        if not world.violations:
            handle.result()
    except (CallFailed, NotSettled) as error:
        world.require(False, repr(error))
    if world.violations:
        return
    (first, tickets), (second, _) = (system.client.actor(Register, name).read() for name in "ab")
    entries, last = first + second, world.attempts[-1]
    world.require(len({*entries}) == len(entries), f"a call counted twice: {entries}")
    world.require({*last.entries} <= {*entries}, f"of the calls {last.entries}, only {entries} counted")
    world.require(tickets <= len(world.tickets_requested), f"{world.tickets_requested} took {tickets} tickets")
    world.require(len({*last.unique}) == len(last.unique), f"two parts share a value: {last.unique}")
    for place, entry in enumerate(entries):
        world.require(f"before {entry}" not in entries[place:], f"{entry} overtook a one-way call")


def run(method, seed, interruptions):
    """Call the method in a new system. Return the violations, and whether all interruptions have happened."""
    world = World(method, seed, [(at, nth) for at, nth in interruptions if at in OUTAGES])
    try:
        with TestSystem(app, resources={outside: world}, partitions=1 + seed % 2, timeout_s=60) as system:
            system.allow_failures()
            for at, nth in interruptions:
                if at in CRASHES:
                    system.crash(at, nth=nth)
            call_and_check(system, world)
    except AssertionError as error:
        if not str(error).startswith("no worker has reached the requested crash point"):
            raise
    happened = len(system.crashes) + sum(world.visits[at] >= nth for at, nth in world.outages)
    return world.violations, happened == len(interruptions)


def first_failure(method, seed):
    """Interrupt the method at each point, and then at random pairs of points. Describe the first run that goes wrong."""
    random, counts = Random(seed), Counter()
    for at in CRASHES + OUTAGES:
        for nth in itertools.count(1):
            violations, has_happened = run(method, seed, [(at, nth)])
            if violations:
                return f"{method} with {[(at, nth)]}: {violations}"
            if not has_happened:
                break
            counts[at] = nth
    assert counts["before_commit"]
    assert counts["method"]
    points = [(at, nth + 1) for at, count in counts.items() for nth in range(count + 1)]
    for _ in range(len(points) // 3):
        pair = random.sample(points, 2)
        violations, _ = run(method, seed, pair)
        if violations:
            return f"{method} with {pair}: {violations}"
    return None


@pytest.mark.parametrize("seed", [*SMALL_SEEDS, *map(full_size, range(9, 37))])
def test_no_interruption_changes_what_a_method_does(seed):
    failure = first_failure(generate(seed), seed)
    assert failure is None, f"{failure}\nMinimise it with: python tests/model/test_random_methods.py {seed}"


@pytest.mark.parametrize("seeds", [CI_SEEDS, full_size(range(28, 300))], ids=str)
def test_many_methods_survive_a_failure_and_a_crash(seeds):
    interrupted = 0
    for seed in seeds:
        method, random = generate(seed), Random(seed)
        pair = [(random.choice(OUTAGES), random.randint(2, 4)), ("after_step", random.randint(1, 4))]
        violations, has_happened = run(method, seed, pair)
        assert not violations, f"seed {seed}: {method} with {pair}"
        interrupted += has_happened
    assert interrupted > len(seeds) / 3


def test_the_seeds_of_ci_use_every_kind_of_part():
    def kinds_in(part):
        return {part.kind}.union(*map(kinds_in, part.parts))

    assert set().union(*(kinds_in(generate(seed)) for seed in CI_SEEDS)) == {*KINDS}


def simpler(part):
    """Yield the methods that result from one simplification."""
    yield from part.parts
    if part.kind != "step":
        yield part._replace(kind="step", parts=())
    for place, inner in enumerate(part.parts):
        before, after = part.parts[:place], part.parts[place + 1 :]
        if before or after:
            yield part._replace(parts=before + after)
        for one in simpler(inner):
            yield part._replace(parts=(*before, one, *after))


def minimal_failure(method, seed):
    if (failure := first_failure(method, seed)) is None:
        return None
    return next(filter(None, (minimal_failure(one, seed) for one in simpler(method))), failure)


if __name__ == "__main__":
    logging.disable()
    for seed in range(int(sys.argv[1]), int(sys.argv[-1]) + 1):
        print(seed, minimal_failure(generate(seed), seed) or "passed", flush=True)
