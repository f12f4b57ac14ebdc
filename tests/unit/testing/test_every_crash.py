"""`at_every_crash_point` never passes unless each of its crashes has happened."""

import asyncio
import itertools

import pytest

from shops import plain
from trilogue.client import UsageError
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock

app, Order, _ = plain.new_app()


@pytest.fixture
def shop(system):
    system.start(app)
    return system


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_one_way", [False, True])
def test_a_reference_to_the_first_system_is_reported(shop, is_async, is_one_way):
    def pays(system, order):
        system.client.actor(Order, "own").add(1)
        (order.add.send if is_one_way else order.add)(1)

    async def pays_async(system, order):
        pays(system, order)

    def run():
        result = at_every_crash_point(pays_async if is_async else pays)(shop, shop.client.actor(Order, "shared"))
        if is_async:
            asyncio.run(result)

    with pytest.raises(AssertionError, match=r"before commit .* 'Order/shared' .*did not happen.*first system.*fixture"):
        run()


def test_ids_that_differ_between_runs_are_reported(shop):
    ids = itertools.count()

    @at_every_crash_point
    def pays(system):
        system.client.actor(Order, str(next(ids))).add(1)

    with pytest.raises(AssertionError, match=r"'Order/0' .*did not happen.*'Order/1'.*same ids"):
        pays(shop)


def test_a_fake_that_remembers_the_first_run_is_reported(shop):
    paid = []

    @at_every_crash_point
    def pays(system):
        if not paid:
            paid.append(system.client.actor(Order, "1").add(1))

    with pytest.raises(AssertionError, match=r"did not happen.*reset"):
        pays(shop)


def test_a_run_that_fails_before_its_crash_does_not_blame_the_crash(shop):
    @at_every_crash_point
    def pays(system, order):
        assert order.add(1) == 1

    with pytest.raises(AssertionError) as raised:
        pays(shop, shop.client.actor(Order, "1"))
    [note] = raised.value.__notes__
    assert "failed before its planned crash" in note
    assert "first system" in note


@pytest.mark.part("programs")
def test_the_calls_of_a_fixture_do_not_shift_the_crash_points(shop):
    crashes = []

    @at_every_crash_point
    def pays(system):
        system.client.actor(Order, "1").add(1)
        system.settle()
        crashes.extend((one.at, one.nth) for one in system.crashes)

    shop.client.actor(Order, "1").add(1)
    shop.settle()
    pays(shop)
    pays(shop)
    assert crashes == [("before_commit", 1), ("after_commit", 1)] * 2


@pytest.mark.part("programs")
def test_a_test_without_a_crash_point_fails(shop):
    at_every_crash_point(lambda system: system.client.actor(Order, "1").add(1))(shop)
    with pytest.raises(UsageError, match="passed no crash point"):
        at_every_crash_point(lambda system: None)(shop)
