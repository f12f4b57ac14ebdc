"""Reads the ends up to which a backup copies the logs, by the rules of ``protocol.replication.cuts``.

An attempt holds no writer until all of them respond, so a failover does not pause the other partitions. A lease
that proves too short is doubled for the next attempt.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.replication.cuts import HOLD_MS_MAX, HoldEnd, overrun_logs, unconfirmed_logs
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, connection_to
from trilogue.cluster.running.status import StatusPoller, layout_in, record_in
from trilogue.cluster.status_types import SystemStatus

CUT_WAIT_S: Final = 60.0
FIRST_LEASE_MS: Final = 125
_MAY_BE_TORN: Final = "so the partitions may be copied as of different moments"


class Cut(NamedTuple):
    """The last frame of each serving log, and the system to which those logs belong. The keys are the logs' numbers."""

    record: ClusterRecord
    status: SystemStatus
    ends: dict[int, int]
    holders: dict[int, list[str]]  # The addresses of the stores that had the whole log.
    doubt: str = ""  # Why an effect may be included without its cause, or "" if that is impossible.
    read_at_s: float = 0.0  # By `time.monotonic`.

    @property
    def layout(self) -> Layout:
        """The layout of the logs."""
        return self.record.layouts.serving


async def read_cut(system: LocatedSystem, wait_s: float = CUT_WAIT_S) -> Cut:
    """Return ends that include every frame that was committed before the call, and no effect without its cause.

    The cut has a `doubt` if no writer can be confirmed because the metadata quorum is lost: such
    a system needs its backup most. Raises `Forbidden` for a restricted token, and `Unavailable` if the system is down or a
    partition is not served for `wait_s` seconds.
    """
    system.trust.need_all_rights("make a backup")
    await check_system_responds(system)
    return await retry_until(asyncio.get_running_loop().time() + wait_s, _CutReader(system).attempt)


class _CutReader:
    def __init__(self, system: LocatedSystem) -> None:
        self._poller = StatusPoller(system)
        self._lease_ms = FIRST_LEASE_MS

    async def attempt(self) -> Cut:
        status = await self._poller.status()
        record = record_in(status)
        if record is None:
            raise Unavailable("no Supervisor responds, and a backup needs its record of the system: try again shortly")
        if record.layouts.serving != layout_in(status):
            raise Unavailable("partitions are being added: try again shortly")
        partitions = dict(zip(record.layouts.serving.logs, status["partitions"], strict=True))
        async with contextlib.AsyncExitStack() as stack:  # Closing a connection ends its hold.

            async def connect(log: int) -> Connection:
                if not (address := partitions[log]["address"]):
                    raise Unavailable(partitions[log]["state"])
                writer = await stack.enter_async_context(connection_to(address, self._poller.system.trust))
                await writer.request(wire.Holders(log))  # Refused until the partition is open.
                return writer

            writers = await _of_each(partitions, connect)
            return await self._with_holds(record, status, writers)

    async def _with_holds(self, record: ClusterRecord, status: SystemStatus, writers: Mapping[int, Connection]) -> Cut:
        lease_ms = self._lease_ms
        proposed = await _of_each(writers, lambda log: writers[log].request(wire.Hold(log, lease_ms)))
        reports = await _of_each(
            writers, lambda log: writers[log].request(wire.EndHold(), timeout_ms=DEFAULT_LIMITS.request_timeout_ms)
        )
        ends = {log: HoldEnd(*end) for log, (end, _) in reports.items()}
        if overrun := overrun_logs(proposed, ends):
            self._lease_ms = min(2 * lease_ms, HOLD_MS_MAX)
            raise Unavailable(f"the hold on {_named(overrun)} expired after {lease_ms} ms: try again under less load")
        doubt = ""
        if unconfirmed := unconfirmed_logs(ends):
            problem = f"the stores do not confirm the writer of {_named(unconfirmed)}"
            if not _has_lost_quorum(status) or not _has_lost_quorum(await self._poller.status()):
                raise Unavailable(problem)
            doubt = f"the metadata quorum is lost, and {problem}, {_MAY_BE_TORN}" if len(ends) > 1 else ""
        holders = {log: addresses for log, (_, addresses) in reports.items()}
        return Cut(record, status, {log: end.committed for log, end in ends.items()}, holders, doubt, time.monotonic())


async def _of_each(logs: Iterable[int], ask: Callable[[int], Awaitable[Any]]) -> dict[int, Any]:
    """Return {log: response} once all have responded. Raises `Unavailable`, with the partition's number, if one fails."""
    asked = list(logs)
    responses = dict(zip(asked, await asyncio.gather(*map(ask, asked), return_exceptions=True), strict=True))
    for log, response in responses.items():
        if isinstance(response, Unavailable | Refused):
            raise Unavailable(f"{_named([log])} cannot be backed up now: {response}")
        if isinstance(response, BaseException):
            raise response
    return responses


def _has_lost_quorum(status: SystemStatus) -> bool:
    return status["may_lose"]["register"]["at_once"] is None


def _named(logs: list[int]) -> str:
    numbers = ", ".join(str(partition_number(log)) for log in logs)
    return f"partitions {numbers}" if len(logs) > 1 else f"partition {numbers}"
