"""A writer lets its stores defer their indexing only while its sessions fit into its cache."""

import asyncio
from types import SimpleNamespace

from trilogue.actors.session.submissions import Throttle


def test_all_stores_keep_their_indexes_warm_whenever_the_cache_has_overflowed():
    async def backlog(_):
        return SimpleNamespace(is_behind=False, is_sweep_due=False)

    async def check():
        warmed, has_grown, sequencer = [], asyncio.Event(), SimpleNamespace()
        log = SimpleNamespace(partition=0, space=SimpleNamespace(backlog=backlog), warm_all_stores=warmed.append)
        partition = SimpleNamespace(log=log, sequencer=sequencer, cutter=SimpleNamespace(has_grown=has_grown))
        watching = asyncio.create_task(Throttle(partition, None, None).run())
        for passes, expected in (0, 0), (3, 1), (3, 1), (4, 2):
            sequencer.eviction_passes = passes
            has_grown.set()
            await asyncio.sleep(1)
            assert len(warmed) == expected
        watching.cancel()

    asyncio.run(check())
