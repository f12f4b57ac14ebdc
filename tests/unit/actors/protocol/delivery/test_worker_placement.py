"""Which partitions a worker serves, when each partition decides alone."""

from functools import reduce
from math import ceil
from operator import or_
from statistics import mean

import pytest

from trilogue.actors.protocol.delivery.feeds import REGROUP_MS, Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, divide
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.quick


def placed(workers, partitions, host="host", stalled=()):
    """Return each worker's shares in each partition."""
    names = [f"{host}:{number}" for number in range(workers)]
    columns = [divide(names, partition, partitions, stalled) for partition in range(partitions)]
    assert all(reduce(or_, column) == sum(column) == ALL_SHARES for column in columns)
    return [*zip(*columns, strict=True)]


def served(row):
    return sum(map(bool, row))


def load(row):
    return sum(shares.bit_count() for shares in row)


@pytest.mark.parametrize(("workers", "partitions"), [(3, 3), (12, 12), (3, 12), (12, 3), (8, 64), (64, 8), (1, 5)])
def test_no_worker_serves_an_extra_partition_if_one_count_divides_the_other(workers, partitions):
    assert {*map(served, placed(workers, partitions))} == {ceil(partitions / workers)}


@pytest.mark.parametrize("partitions", [2, 3, 5, 8, 12])
def test_any_number_of_workers_get_even_loads_in_few_partitions(partitions):
    for workers in range(1, 20):
        rows = placed(workers, partitions)
        assert all(abs(load(row) - 256 * partitions / workers) <= served(row) for row in rows)
        assert sum(map(served, rows)) < workers + partitions
        assert max(map(served, rows)) <= ceil(partitions / workers) + 2


@pytest.mark.parametrize(("workers", "partitions", "part_max"), [(3, 12, 0.4), (11, 12, 0.25), (8, 32, 0.22), (32, 4, 0.12)])
def test_a_joining_worker_moves_a_small_part_of_the_shares(workers, partitions, part_max):
    def moved(host):
        rows = zip(placed(workers, partitions, host), placed(workers + 1, partitions, host), strict=False)
        return sum((one & ~other).bit_count() for before, after in rows for one, other in zip(before, after, strict=True))

    assert mean(map(moved, "abcde")) < part_max * 256 * partitions


@pytest.mark.parametrize(("workers", "partitions"), [(2, 2), (12, 12), (5, 3), (8, 1)])
def test_a_stall_moves_only_the_shares_of_the_stalled_worker_and_spreads_them(workers, partitions):
    (own, *before), (left, *after) = placed(workers, partitions), placed(workers, partitions, stalled={0})
    assert load(left) == 0
    for old, new in zip(before, after, strict=True):
        assert all(one & other == one for one, other in zip(old, new, strict=True))
        assert load(new) - load(old) <= load(own) / min(4, workers - 1) + served(own)


def test_a_partition_stays_with_its_worker_while_the_others_reconnect_after_a_takeover():
    names = [f"host:{number}" for number in range(8)]
    for partition in range(8):
        feeds, owner = Feeds(partition, DEFAULT_LIMITS, 8), names[divide(names, partition, 8).index(ALL_SHARES)]
        responses = feeds.ask(owner, 1, WorkerSlot("g", owner, 0, 1), 5, 5, 0, 10)
        for name in names:
            responses += feeds.ask(name, 1, WorkerSlot("g", name, 0, 1), 5 if name == owner else None, 5, 300, 10)
        responses += feeds.tick(REGROUP_MS)
        assert [(fed.source, fed.shares) for fed in responses if fed.shares or fed.source == owner] == [(owner, ALL_SHARES)]
