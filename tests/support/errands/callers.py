"""Starts errands, and follows their events. Signals race the timeouts, and stops come at any moment, also at the very end."""

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

from errands.actors import WORDS, Courier, Errand
from errands.checker import Seen
from trilogue.client import CallFailed, CallHandle, Client, Unavailable, UsageError

DURATIONS_S = (0.1, 0.4, 1.3)  # A call is suspended only for a wait of over a second.


async def patiently(request: Callable[[], Awaitable[bool]]) -> bool:
    """Repeat a request until the system responds, as the manual says."""
    while True:
        try:
            return await request()
        except Unavailable:
            await asyncio.sleep(0.05)


async def result_unless_cancelled(handle: CallHandle) -> list[int | None] | None:
    try:
        return await handle.result()
    except CallFailed as error:
        if error.type_name != "CallCancelled":
            raise
    return None


class Callers:
    """Keeps a number of errands running until `must_end` is set."""

    def __init__(self, client: Client, seed: int) -> None:
        self.ended: list[Seen] = []
        self.running: dict[str, Seen] = {}
        self._couriers_stopped = 0
        self.must_end = False
        self._client = client
        self._seed = seed
        self._numbers = itertools.count()

    async def keep_calling(self) -> None:
        while not self.must_end:
            id = str(next(self._numbers))
            await self._errand(self.running.setdefault(id, Seen(id)))
            self.ended.append(self.running.pop(id))

    def counts(self) -> Counter[str]:
        """Count what has happened to the errands."""
        counts = Counter({"children stopped": self._couriers_stopped})
        for one in self.ended:
            counts["stopped" if one.result is None else "timed out" if one.result[0] is None else "approved"] += 1
            counts["stops too late"] += one.is_cancelled is False
            counts["repeated stops"] += one.is_stop_repeated
            counts["events discarded"] += one.discarded
            counts.update("signals stored" if is_stored else "signals too late" for is_stored in one.signals.values())
        return counts

    async def _errand(self, seen: Seen) -> None:
        id = seen.id
        dice, actor = Random(f"{self._seed} {id}"), self._client.actor(Errand, id)
        sleep_s, timeout_s, has_courier = dice.choice(DURATIONS_S), dice.choice(DURATIONS_S), int(id) % 8 == 0
        handle = await actor.run.options(key=id, timeout_s=None).start(sleep_s, timeout_s, has_courier)
        moments = defaultdict(asyncio.Event)
        signal_s = dice.choice([0, timeout_s - dice.uniform(0, 0.06), timeout_s - dice.uniform(0, 0.02)])
        work = [self._follow(handle, seen, moments), self._signal(handle, seen, moments["waiting"], signal_s, dice)]
        if has_courier:
            work.append(self._stop(handle, seen, moments["waiting"], dice.uniform(0, 1)))
        elif int(id) % 8 < 4:
            moment, within_s = dice.choice([("begun", 0.3), ("waiting", timeout_s), ("last word", 0.05), ("last word", 0.02)])
            work.append(self._stop(handle, seen, moments[moment], dice.uniform(0, within_s)))
        await asyncio.gather(*work)
        seen.result = await result_unless_cancelled(handle)
        seen.finished = await actor.count.options(timeout_s=None)()
        if has_courier:
            await self._await_courier(id)

    async def _follow(self, handle: CallHandle, seen: Seen, moments: dict[str, asyncio.Event]) -> None:
        async for event in handle.events():
            for position in event.discards:
                seen.discarded += seen.events.pop(position, None) is not None
            if not event.discards:
                seen.events[event.position] = event.step, event.value
                is_last = event.step == "act" and event.value.endswith(f" {WORDS - 1}")
                moments["last word" if is_last else event.value].set()
        for moment in moments.values():
            moment.set()

    async def _signal(self, handle: CallHandle, seen: Seen, moment: asyncio.Event, after_s: float, dice: Random) -> None:
        await moment.wait()
        for number in range(dice.randint(0, 3)):
            await asyncio.sleep(dice.uniform(0, 0.2) if number else after_s)
            seen.signals[number] = await patiently(partial(handle.signal, "approval", number, key=str(number)))

    async def _stop(self, handle: CallHandle, seen: Seen, moment: asyncio.Event, after_s: float) -> None:
        await moment.wait()
        await asyncio.sleep(after_s)
        try:
            seen.is_cancelled = await handle.cancel(running=True)
        except Unavailable:
            seen.is_stop_repeated = True
            seen.is_cancelled = await patiently(partial(handle.cancel, running=True))

    async def _await_courier(self, id: str) -> None:
        """Wait for the end of the errand's courier, which only a stop can bring about."""
        handle = await self._client.actor(Courier, f"courier of {id}").wait.options(timeout_s=None).handle(1)
        try:
            await patiently(handle.done)
        except UsageError:  # The stop came before the call.
            return
        await result_unless_cancelled(handle)
        self._couriers_stopped += 1
