"""Decides which stores have a persistently slow disk.

Pure. Each store keeps its own `DiskHistory`, so the evidence outlives any writer. Each writer compares the stores' reports in
its `SlowDisks`.

- A *sample* is the mean duration of a store's synced writes over about a second. Its *net* duration leaves out what the size of
  the writes and a busy processor explain. Only net durations count against a store, and only full durations in its favour.
- A sample that was taken during a backfill is no evidence against the store.
- A duration is *excessive* if it is over `SLOWDOWN` times that of the fastest other replica, plus `MARGIN_US`.
- A store is slow once `SLOW_SAMPLES` of its last `SAMPLES` samples are excessive. It stays slow until its median is down to
  half of that limit.
- A disk may be slow only under load. So a store that is found slow again stays slow for a time that doubles with each relapse.
- One excessive sample makes a store a *suspect*. A suspect does not become a replica, but it is not replaced either.
"""

from collections import deque
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

SAMPLE_S: Final = 1.0
SAMPLES: Final = 15
SLOW_SAMPLES: Final = 12
SLOWDOWN: Final = 3
MARGIN_US: Final = 10_000
WRITE_BYTES_PER_US: Final = 50
"""The throughput that is expected of any disk."""
WAKEUPS_PER_WRITE: Final = 4
"""How often a synced write may have to wait for a processor or for the interpreter's lock."""
RELAPSE_MS: Final = 60_000
RELAPSE_MS_MAX: Final = 3_600_000


class DiskReport(NamedTuple):
    median_us: int
    latest_us: int
    latest_net_us: int
    sustained_net_us: int  # What `SLOW_SAMPLES` samples have reached, or 0 if there are fewer.


class DiskHistory:
    """One store's recent samples. `report` is None until there is one."""

    def __init__(self) -> None:
        self.report: DiskReport | None = None
        self._full_us: deque[int] = deque(maxlen=SAMPLES)
        self._net_us: deque[int] = deque(maxlen=SAMPLES)

    def add(self, write_us: int, *, write_bytes: int = 0, wakeup_us: int = 0, in_backfill: bool = False) -> None:
        """Add a sample. `wakeup_us` is how late a sleeping thread of the store woke up at that time."""
        self._full_us.append(write_us)
        net_us = max(0, write_us - write_bytes // WRITE_BYTES_PER_US - WAKEUPS_PER_WRITE * wakeup_us)
        if in_backfill:
            net_us = min(net_us, self._sustained_us())
        self._net_us.append(net_us)
        median_us = sorted(self._full_us)[len(self._full_us) // 2]
        self.report = DiskReport(median_us, write_us, net_us, self._sustained_us())

    def _sustained_us(self) -> int:
        return sorted(self._net_us)[-SLOW_SAMPLES] if len(self._net_us) >= SLOW_SAMPLES else 0


class SlowDisks:
    """One writer's verdicts. Stores are identified by name, because a store that restarts keeps its disk."""

    def __init__(self) -> None:
        self.slow: dict[str, int] = {}  # {store: the time in ms until which it stays slow in any case}
        self.suspects: set[str] = set()
        self._relapse_ms: dict[str, int] = {}

    def judge(self, now_ms: int, reports: Mapping[str, DiskReport | None], replicas: Collection[str]) -> None:
        """Update the verdicts on the stores in `reports`. A store whose report is None has no recent samples."""
        known = {store: report for store in replicas if (report := reports.get(store)) is not None}
        for store, report in reports.items():
            others = [one for other, one in known.items() if other != store]
            self.suspects.discard(store)
            if report is None:
                self._acquit(store, now_ms)
            elif others:
                # The latest sample shows at once that all disks have slowed down, which the median does only later.
                limit_us = _limit_us(min(max(one.median_us, one.latest_us) for one in others))
                if report.latest_net_us > limit_us:
                    self.suspects.add(store)
                if report.sustained_net_us > limit_us:
                    self._convict(store, now_ms)
                elif 2 * report.median_us <= _limit_us(min(one.median_us for one in others)):
                    self._acquit(store, now_ms)

    def avoided(self, replicas: Collection[str]) -> set[str]:
        return {*self.slow, *self.suspects.difference(replicas)}

    def _convict(self, store: str, now_ms: int) -> None:
        if store not in self.slow:
            relapse_ms = self._relapse_ms.get(store, 0)
            self.slow[store] = now_ms + relapse_ms
            self._relapse_ms[store] = min(max(RELAPSE_MS, 2 * relapse_ms), RELAPSE_MS_MAX)

    def _acquit(self, store: str, now_ms: int) -> None:
        if store in self.slow and now_ms >= self.slow[store]:
            del self.slow[store]


def _limit_us(others_us: int) -> int:
    return SLOWDOWN * others_us + MARGIN_US
