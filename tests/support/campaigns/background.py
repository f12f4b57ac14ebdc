"""Workloads whose load runs in a thread of the test's own process."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

from campaigns.runner import Workload
from local_system.waiting import eventually

PATIENCE_S = 900.0
LOOK_EVERY_S = 0.1
ANOMALIES_SHOWN = 10


class ThreadWorkload(Workload):
    """A load that blocks. Its failure ends the campaign at the next wait for progress."""

    progress_per_fault = 1

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.is_over = threading.Event()

    def work(self) -> list[str] | None:
        """Run the load until `is_over` is set. Return its anomalies, or assert that there are none."""
        raise NotImplementedError

    def progress(self) -> int:
        """Return how much work the load has done."""
        raise NotImplementedError

    def start(self) -> None:
        self._outcome = self.enter_context(ThreadPoolExecutor(1)).submit(self.work)
        self.callback(self.is_over.set)

    def await_progress(self) -> None:
        self.until_progress(self.progress() + self.progress_per_fault)

    def until_progress(self, wanted: int) -> None:
        def has_progressed() -> bool:
            assert not self._outcome.done(), f"the load has ended early, with {self._outcome.result()}"
            return self.progress() >= wanted

        eventually(has_progressed, PATIENCE_S, lambda: f"the load's progress of {self.progress()} reaches {wanted}")

    def stop(self) -> None:
        self.is_over.set()
        self._anomalies = self._outcome.result(PATIENCE_S)

    def check(self) -> None:
        assert not self._anomalies, self._anomalies[:ANOMALIES_SHOWN]


class AsyncWorkload(ThreadWorkload):
    """A load with its own event loop. It is cancelled if the campaign fails, because the system may never answer again."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._is_abandoned = threading.Event()

    async def load(self) -> list[str] | None:
        """Do what `ThreadWorkload.work` does."""
        raise NotImplementedError

    def start(self) -> None:
        super().start()
        self.callback(self._is_abandoned.set)

    def work(self) -> list[str] | None:
        return asyncio.run(self._load_unless_abandoned())

    async def _load_unless_abandoned(self) -> list[str] | None:
        loading = asyncio.create_task(self.load())
        while not (loading.done() or self._is_abandoned.is_set()):
            await asyncio.wait([loading], timeout=LOOK_EVERY_S)
        loading.cancel()
        return await loading

    async def until_over(self) -> None:
        while not self.is_over.is_set():  # noqa: ASYNC110  # Another thread sets it.
            await asyncio.sleep(LOOK_EVERY_S)
