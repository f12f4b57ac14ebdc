"""The console's view of the whole system. Rules:

1. All viewers of a gateway share one snapshot, which is refreshed only while someone asks for it.
2. A refresh that is slow, as with a large backlog, continues in the background, and viewers get the previous snapshot. It is
   followed by a rest of `REST_FACTOR` times its duration, so that watching an overloaded system adds little to its load.
"""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.release import RELEASE
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.named_readers import reader_statuses
from trilogue.cluster.health.doctor import Finding, examine_set_up
from trilogue.cluster.health.groups import LOOK_S_MAX, Groups, all_problems
from trilogue.cluster.health.problems import notes_in_words
from trilogue.cluster.metrics.activity import total_activity
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.failure_counts import failure_counts
from trilogue.durable.management.group_status import FailedCounts, GroupStatus
from trilogue.durable.management.statuses import HELD_UP
from trilogue.durable.management.timeline.building import cause_in
from trilogue.gateway.console.access import Viewer

FRESH_S: Final = 1.0
FAILED_FRESH_S: Final = 10.0
FINDINGS_FRESH_S: Final = 60.0
PATIENCE_S: Final = 0.5
REST_FACTOR: Final = 4
SAMPLE_GAP_S_MAX: Final = 15.0
SAMPLES_AGE_MS_MAX: Final = 300_000
PARKED_READ_MAX: Final = 500
ATTENTION_MAX: Final = 100
ERROR_CHARACTERS_MAX: Final = 1_000


class _Snapshot[T]:
    """The newest result of `read`."""

    def __init__(self, name: str, read: Callable[[], Awaitable[T]], fresh_s: float, tasks: Tasks) -> None:
        self._name = name
        self._read = read
        self._fresh_s = fresh_s
        self._tasks = tasks
        self._clock = asyncio.get_running_loop().time
        self._due_s = -math.inf
        self._value: T | None = None
        self._error: TrilogueError | None = None
        self.at_ms = 0

    async def get(self, first_wait_s: float | None) -> T:
        """Return the snapshot. Raises `Unavailable` if the last refresh has failed, or the first one takes too long."""
        if (late_s := self._clock() - self._due_s) >= 0:
            if late_s > SAMPLE_GAP_S_MAX:  # Nobody has watched for a while.
                self._value = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(first_wait_s if self._value is None else PATIENCE_S):
                    await self._tasks.share(self._name, self._refresh)
        if self._error is not None or self._value is None:
            raise Unavailable(f"{self._name} is not known: {self._error or 'it takes long to read'}")
        return self._value

    async def if_known(self) -> T | None:
        with contextlib.suppress(Unavailable):
            return await self.get(2 * PATIENCE_S)
        return None

    async def _refresh(self) -> None:
        began_s = self._clock()
        try:
            self._value = await self._read()
        except TrilogueError as error:
            self._error = error
            self._due_s = self._clock() + FRESH_S
        else:
            self._error = None
            self._due_s = self._clock() + max(self._fresh_s, min(SAMPLE_GAP_S_MAX, REST_FACTOR * (self._clock() - began_s)))
            self.at_ms = wall_us() // 1000


class SystemView:
    def __init__(self, client: Client, tasks: Tasks) -> None:
        self._client = client
        self._routes = parts_of(client).links.routes
        self._clock = asyncio.get_running_loop().time
        self._status = _Snapshot("the system's status", self._read_status, FRESH_S, tasks)
        self._groups = _Snapshot("the workers' status", self._read_groups, FRESH_S, tasks)
        self._failed = _Snapshot("the number of failed calls", self._count_failed_calls, FAILED_FRESH_S, tasks)
        self._readers = _Snapshot(
            "the readers' lag", partial(reader_statuses, parts_of(client), LOOK_S_MAX), FAILED_FRESH_S, tasks
        )
        self._findings = _Snapshot("the examination", self._examine, FINDINGS_FRESH_S, tasks)
        self._has_failures = False  # Whether the snapshot of the groups has their failed calls.
        self._previous: tuple[float, SystemStatus] | None = None
        self._samples: deque[dict[str, Any]] = deque(maxlen=math.ceil(SAMPLES_AGE_MS_MAX / 1000 / FRESH_S))

    async def findings(self, viewer: Viewer) -> dict[str, Any]:
        """Return the checks of the set-up, those that need a fix first. All other problems are in the fresher `health`."""
        found = sorted(await self._findings.get(None), key=lambda one: (not one.advice, not one.kind))
        return {"at_ms": self._findings.at_ms, "findings": [one.as_json() for one in viewer.findings(found)]}

    async def health(self, viewer: Viewer, classes: Collection[str]) -> dict[str, Any]:
        """Return the system's health, as far as the viewer may see it."""
        status, groups, readers = await asyncio.gather(
            self._status.get(None), self._groups.if_known(), self._readers.if_known()
        )
        known = Groups({one["group"]: one for one in groups or ()}, "that takes long" if groups is None else "", readers or ())
        held_up = [*viewer.held_up(one for group in known.known for one in _troubled(group))]
        held_up.sort(key=lambda one: (HELD_UP.index(one["status"]), -one["for_s"]))
        record = record_in(status)
        return {
            "at_ms": self._status.at_ms,
            "name": record.label if record is not None else status["cluster"],
            "version": RELEASE,
            "problems": [one.as_json() for one in viewer.problems(all_problems(status, known))],
            **_parts(status),
            "activity": [one for one in self._samples if one["at_ms"] > self._status.at_ms - SAMPLES_AGE_MS_MAX],
            "groups": None if groups is None else [*map(viewer.app, groups)],
            "readers": readers if viewer.reads_all_sessions else [],
            "attention": [_attention_row(one, classes) for one in held_up[:ATTENTION_MAX]],
            "lacks_failures": not self._has_failures or groups is None,
            "attention_more": len(held_up[ATTENTION_MAX:]) + sum(map(viewer.unlisted, known.known)),
        }

    async def _examine(self) -> list[Finding]:
        status = await self._status.get(None)
        notes = [Finding(topic, "", text) for topic, text in notes_in_words(status).items()]
        return [*notes, *await examine_set_up(self._system(), status)]

    def _system(self) -> LocatedSystem:
        trust, known = self._routes.trust, self._previous[1]["addresses"] if self._previous else []
        return LocatedSystem(
            [*dict.fromkeys([*known, *self._routes.addresses])], trust.token, None, trust.token_file, trust.tls
        )

    async def _read_status(self) -> SystemStatus:
        status = await gather(self._system())
        now_s = self._clock()
        then_s, earlier = self._previous or (-math.inf, status)
        if 0 < now_s - then_s <= SAMPLE_GAP_S_MAX:
            total = total_activity(earlier["actors"], status["actors"], now_s - then_s)
            waits = {"p50_s": total.p50_s or None, "p99_s": total.p99_s or None}
            self._samples.append({"at_ms": wall_us() // 1000, "per_s": total.in_per_s, **waits})
        self._previous = now_s, status
        return status

    async def _read_groups(self) -> list[GroupStatus]:
        names = await operator_commands.groups(self._client)
        groups = [await group_status.status(self._client, name, parked_max=PARKED_READ_MAX) for name in names]
        with contextlib.suppress(Unavailable):
            failed = await self._failed.get(PATIENCE_S)
            self._has_failures = True
            return [{**one, "failed": failed[one["group"]]} if one["group"] in failed else one for one in groups]
        self._has_failures = False
        return groups

    async def _count_failed_calls(self) -> dict[str, FailedCounts | None]:
        return {name: await failure_counts(self._client, name) for name in await operator_commands.groups(self._client)}


def _parts(status: SystemStatus) -> dict[str, Any]:
    """Return what the page shows of the partitions and the stores. Their other fields have addresses and paths."""
    partitions = [
        {"partition": one["partition"], "state": _word_of(one["state"], "not served"), "actor": one["actor"]}
        | {"stores": one["stores"], "failovers": one["failovers"]}
        for one in status["partitions"]
    ]
    silent = [{"name": name, "state": "silent"} for name in status["missing"] if name.startswith("store-")]
    stores = [
        {"name": one["name"], "state": "full" if one["full"] else _word_of(one["state"], "not open")}
        | {"bytes": one["bytes"], "disk_bytes_free": one["disk_bytes_free"]}
        for one in status["stores"]
    ]
    parts = {"copies": status["protects_against"], "partitions": partitions, "stores": [*silent, *stores]}
    if "last_backup" not in status:
        return parts
    return {**parts, "backup_age_s": None if status["last_backup"] is None else status["last_backup"]["age_s"]}


def _word_of(state: str, otherwise: str) -> str:
    """Return a state's first word. The rest may be a whole sentence, which the list of problems already shows."""
    word = state.partition(":")[0]
    return word if word.isalpha() else otherwise


def _troubled(status: GroupStatus) -> Iterator[dict[str, Any]]:
    listed = {one["session"] for one in status["hung"]}
    for running in status["hung"]:
        yield {**running, "group": status["group"], "attempts": 0, "reason": ""}
    for failing in status.get("failing", ()):
        listed.add(failing["session"])
        step = failing["steps"][0]
        yield {**failing, "group": status["group"], "attempts": step["attempts"], "reason": step["error"]}
    for parked in status["parked"]:
        if parked["session"] not in listed:
            yield {**parked, "group": status["group"]}


def _attention_row(held_up: dict[str, Any], classes: Collection[str]) -> dict[str, Any]:
    class_name, _, actor_id = held_up["session"].partition("/")
    is_actor = bool(actor_id) and class_name in classes
    error = cause_in(held_up["reason"])
    return {
        **{key: value for key, value in held_up.items() if key != "reason"},
        "class": class_name if is_actor else None,
        "id": actor_id if is_actor else None,
        "error": error if len(error) <= ERROR_CHARACTERS_MAX else f"{error[:ERROR_CHARACTERS_MAX]}…",
    }
