"""A random concurrent method that is interrupted at any point does in its next attempt what it did before.
It gets each stored signal once, its reader ends with each event once, and after a stop it only compensates.

`python tests/model/test_random_methods.py FIRST [LAST]` runs other seeds, and minimises each method that fails.
"""

import itertools
import logging
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from random_methods import KINDS, UNDO, Register, Subject, World, app, generate, outside

from sizes import full_size
from trilogue.client import CallFailed
from trilogue.testing import NotSettled, TestSystem

CRASHES = ("before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send")
OUTAGES = ("work", "method")
STOPS = ("stop_in_work", "stop_in_minute")
WAITS = {"sleep", "receive", "sleeping_call"}
MINUTES_MAX = 60
SMALL_SEEDS = (5, 6)
CI_SEEDS = range(28)

pytestmark = [
    pytest.mark.part("programs"),
]


def drive(system, world, stop_in_minute):
    """Signal the call and move the clock until it has ended. Return the children that it awaited when it was stopped."""
    random, children = Random(world.seed), set()
    method = system.client.actor(Subject, "1").run
    world.handle = method.handle(1)  # The work may need it before `start` returns.
    method.start()
    reading = world.threads.submit(world.read if world.emits else lambda: None)
    system.advance(10)
    for minute in range(1, MINUTES_MAX):
        if world.handle.done():
            break
        if minute == stop_in_minute:
            children = set() if system.failures else {*world.attempts[-1].children}
            world.stop()
            system.settle()
        for _ in range(random.choice([0, 0, 1, 2]) * ("receive" in world.method.kinds)):
            world.signal()
        system.advance(minutes=1)
    world.require(has_ended := world.handle.done(), f"the call has not ended: {[one.error[-500:] for one in system.failures]}")
    if has_ended:
        reading.result(60)
        world.threads.shutdown()
    return children


def call_and_check(system, world, stop_in_minute):
    try:
        children = drive(system, world, stop_in_minute)
        system.advance(minutes=5)
        if not world.violations:
            world.handle.result()
            world.require(not world.is_stopped and not world.is_compensating, "the call has returned after its stop")
    except (CallFailed, NotSettled) as error:
        world.require(world.is_stopped and getattr(error, "type_name", "") == "CallCancelled", repr(error))
    if world.violations:
        return
    check_calls(system, world)
    if world.emits:
        check_events(world)
    received, stored = world.attempts[-1].received, {number for number, is_stored in world.signals.items() if is_stored}
    world.require(len({*received}) == len(received) and {*received} <= stored, f"of the signals {stored}, it got {received}")
    if world.is_stopped:
        world.require(f"{UNDO} end" in world.returned, "the compensation has not ended")
        world.require(all(world.naps[one] == "stopped" for one in children), f"it awaited {children}, but {world.naps}")
    else:
        world.require({*received} == stored, f"of the signals {stored}, it got only {received}")


def check_events(world):
    """A cancelled step may leave its first events, but no place occurs twice."""
    events, emitted = [*world.events.values()], world.attempts[-1].emitted
    world.require({*emitted} <= {*events}, f"it emitted {emitted}, but the reader has {events}")
    world.require(len({one.partition(":")[0] for one in events}) == len(events), f"the reader has a repetition: {events}")
    late = [one.value for one in world.handle.events() if not one.discards]
    world.require(late == events, f"a live reader has {events}, and a late one {late}")


def check_calls(system, world):
    (first, tickets), (second, _) = (system.client.actor(Register, name).read() for name in "ab")
    entries, last = first + second, world.attempts[-1]
    world.require(len({*entries}) == len(entries), f"a call counted twice: {entries}")
    due = {one for one in last.entries if not (world.is_stopped and one.startswith("before"))}  # A stop cancels children.
    world.require(due <= {*entries}, f"of the calls {due}, only {entries} counted")
    world.require(tickets <= len(world.tickets_requested), f"{world.tickets_requested} took {tickets} tickets")
    world.require(len({*last.unique}) == len(last.unique), f"two parts share a value: {last.unique}")
    for place, entry in enumerate(entries):
        world.require(f"before {entry}" not in entries[place:], f"{entry} overtook a started call")


def run(method, seed, interruptions):
    """Call the method in a new system. Return the violations, and whether all interruptions have happened."""
    world = World(method, seed, [(at, nth) for at, nth in interruptions if at in OUTAGES])
    stops = {at: nth for at, nth in interruptions if at in STOPS}
    world.stop_in_work = stops.get("stop_in_work", 0)
    try:
        with (
            ThreadPoolExecutor() as world.threads,
            TestSystem(app, resources={outside: world}, partitions=1 + seed % 2, timeout_s=60, replays=False) as system,
        ):
            system.allow_failures()
            for at, nth in interruptions:
                if at in CRASHES:
                    system.crash(at, nth=nth)
            call_and_check(system, world, stops.get("stop_in_minute"))
    except AssertionError as error:
        if not str(error).startswith("no worker has reached the requested crash point"):
            raise
    happened = len(system.crashes) + sum(world.visits[at] >= nth for at, nth in world.outages) + world.is_stopped
    return world.violations, happened == len(interruptions)


def first_failure(method, seed):
    """Interrupt the method at each point, and then at random pairs of points. Describe the first run that goes wrong."""
    random, counts = Random(seed), Counter()
    for at in CRASHES + OUTAGES + STOPS:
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


@pytest.mark.parametrize("seed", SMALL_SEEDS)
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


def test_a_sleep_that_one_attempt_has_skipped_does_not_stall_the_next():
    assert run(generate(148), 148, [("method", 4), ("after_step", 1)]) == ([], True)


def stop_and_crashes(seed):
    random = Random(seed)
    stop = "stop_in_minute" if generate(seed).kinds & WAITS and random.random() < 0.6 else "stop_in_work"
    others = [(random.choice(CRASHES + OUTAGES), random.randint(1, 5)), ("before_step", random.randint(2, 7))]
    return [(stop, random.randint(1, 2 if stop == "stop_in_minute" else 4)), *others]


def test_many_methods_only_compensate_after_a_stop_and_crashes():
    seeds, interrupted = range(16), 0
    for seed in seeds:
        violations, has_happened = run(method := generate(seed), seed, points := stop_and_crashes(seed))
        assert not violations, f"seed {seed}: {method} with {points}"
        interrupted += has_happened
    assert interrupted > len(seeds) / 5


def test_the_seeds_of_ci_use_every_kind_of_part():
    assert set().union(*(generate(seed).kinds for seed in CI_SEEDS)) == {*KINDS}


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
