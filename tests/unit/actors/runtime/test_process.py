"""How an actor's process is tuned."""

import asyncio
import gc
import time

import pytest

from source_patches import fails_without
from trilogue.actors.runtime import process


def test_garbage_collection_is_deferred_only_while_the_process_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    looks, thresholds = iter([0.0, 4.0, 4.0, 8.0, 8.0, 8.1, 8.1]), list[int]()
    monkeypatch.setattr(time, "process_time", lambda: next(looks))
    monkeypatch.setattr(gc, "set_threshold", thresholds.append)

    async def check() -> None:
        putting_off = asyncio.create_task(process.defer_collections())
        while len(thresholds) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        putting_off.cancel()

    asyncio.run(check())
    assert thresholds == [process.BUSY_NEW_OBJECTS_MAX, process.BUSY_NEW_OBJECTS_MAX, process.NEW_OBJECTS_MAX]


@pytest.mark.parametrize(("own", "inside"), [(2_000, 50_000), (0, 0), (123, 123)])
def test_a_worker_program_collects_rarely_unless_it_has_its_own_threshold(own, inside):
    before = gc.get_threshold()
    gc.set_threshold(own)
    try:
        with process.rare_collections():
            assert gc.get_threshold()[0] == inside
        assert gc.get_threshold()[0] == own
        assert gc.get_threshold()[1:] == before[1:]
    finally:
        gc.set_threshold(*before)


@pytest.mark.part("core")
@fails_without(process, "rare_collections", ", 1, 1)", ")")
def test_a_worker_program_frees_the_cycles_that_have_outlived_its_young_collections():
    gc.collect()
    with process.rare_collections():
        for _ in range(2):
            cycles = []
            for _ in range(1_000_000):
                cycles.append(cycle := [])
                cycle.append(cycle)
    assert gc.collect() < 100_000
