"""The load of `trilogue bench divide`."""

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.driver import ClientLoad, LoadTarget, SteadyReport
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Workload

STEADY = "sending steadily"


async def fill_then_send_steadily(parent: Parent, target: LoadTarget, old: Workload, steady: Workload) -> SteadyReport:
    """Store `old`, then send `steady` until the parent requests a stop. Read both back."""
    async with ClientLoad(parent, target, old) as filling:
        parent.enter("filling", old.messages)
        await filling.submit_all(old.messages)
        async with ClientLoad(parent, target, steady, timed_every=1) as load:
            async with load.clock(STEADY):
                pacing = limits.OFFERED_PER_S, limits.MESSAGES_MAX, lambda: parent.stop_requested, limits.IN_FLIGHT_MAX
                await load.submit_paced(*pacing)
            await load.verify()
            await filling.verify()
            load.verdict.add(filling.verdict)
            return load.report(SteadyReport, numbers=np.array(load.numbers), epochs=np.array(load.acks.epochs))
