"""A writer keeps looking for folds after its log has stopped growing, at growing intervals."""

import asyncio
from types import SimpleNamespace

import pytest

from trilogue.actors.protocol.format.records import FOLD
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.session.retention import Folding


@pytest.mark.parametrize("found_after_s", [13, 70, 610])
def test_a_deletion_that_the_store_finds_only_after_the_last_write_is_folded_soon(found_after_s):
    """A store finds it once the index is flushed, and once the journal has a closed segment."""
    asked_s, folded_s = [], []

    async def check():
        clock = asyncio.get_running_loop().time
        began_s = clock()

        async def ask(*_):
            asked_s.append(clock() - began_s)
            is_found = asked_s[-1] >= found_after_s and not folded_s
            return [[FOLD, "gone", 0, 5, 5, 0, b"", 0]] * is_found, None

        async def append(_):
            folded_s.append(clock() - began_s)

        log = SimpleNamespace(partition=0, committed=5, ask=ask, space=SimpleNamespace(refusal=None))
        log.why_waiting = lambda: ""
        time = SimpleNamespace(ago=lambda _: 0, now_us=lambda: 0)
        sweeping = asyncio.create_task(Folding(SimpleNamespace(log=log, limits=Limits(), time=time, append=append)).run())
        await asyncio.sleep(4 * 3600)
        sweeping.cancel()

    asyncio.run(check())
    assert folded_s[0] < 2 * found_after_s
    assert len(asked_s) < 15
