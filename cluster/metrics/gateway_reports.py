"""Make gateways visible in `trilogue status` and the metrics.

The system does not manage its gateways: anyone with its token can start one on any machine. So each gateway periodically
reports to both Supervisors, which list the reports in their status. Serving requests does not depend on these reports.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.limits import Limits
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.client.connection.routes import Routes

OPEN, SILENT, STOPPED = "open", "silent", "stopped"
MISSED_REPORTS_MAX: Final = 3
TEXT_CHARACTERS_MAX: Final = 300
_TEXTS: Final = ("name", "url")
_GAUGES: Final = ("readers", "sessions")
_COUNTERS: Final = ("requests", "delayed", "refused", "failed")


class GatewayList:
    """A Supervisor's list of the gateways that have reported recently. No I/O."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._reports: dict[str, tuple[float, dict[str, Any]]] = {}  # keyed by name, oldest first

    def add(self, report: Mapping[Any, Any], now_s: float) -> None:
        """Record a report. Unknown keys are ignored, and missing numbers are 0."""
        entry: dict[str, Any] = {key: str(report.get(key, ""))[:TEXT_CHARACTERS_MAX] for key in _TEXTS}
        entry["state"] = STOPPED if report.get("state") == STOPPED else OPEN
        entry |= {key: value if type(value := report.get(key)) is int else 0 for key in (*_GAUGES, *_COUNTERS)}
        self._reports.pop(entry["name"], None)
        self._reports[entry["name"]] = now_s, entry
        if len(self._reports) > self._limits.gateways_listed_max:
            del self._reports[next(iter(self._reports))]

    def status(self, now_s: float) -> list[dict[str, Any]]:
        """Return the gateways sorted by name. A stopped or unresponsive gateway stays listed for `gateway_listed_ms`."""
        limits, listed = self._limits, []
        for _, (reported_s, report) in sorted(self._reports.items()):
            age_ms = 1000 * (now_s - reported_s)
            is_overdue = report["state"] == OPEN and age_ms > MISSED_REPORTS_MAX * limits.gateway_report_ms
            if age_ms <= limits.gateway_listed_ms:
                state = SILENT if is_overdue else report["state"]
                listed.append(report if state == OPEN else report | {"state": state, **dict.fromkeys(_GAUGES, 0)})
        return listed


class Reporter:
    """Sends one gateway's `status()` to the Supervisors. Failures are ignored: the next report follows soon."""

    def __init__(self, routes: Routes, limits: Limits, status: Callable[[], dict[str, Any]]) -> None:
        self._routes, self._limits, self._status = routes, limits, status
        self._supervisors: list[str] = []

    async def run(self) -> None:
        """Send reports periodically until cancelled."""
        while True:
            await self._find_supervisors()
            await self.report(OPEN)
            await asyncio.sleep(self._limits.gateway_report_ms / 1000)

    async def report(self, state: str) -> None:
        """Send one report. This takes at most `ask_timeout_ms`."""
        report = self._status() | {"state": state}
        await asyncio.gather(*(self._request(address, MessageType.GATEWAY, report) for address in self._supervisors))

    async def _find_supervisors(self) -> None:
        for address in dict.fromkeys([*self._supervisors, *self._routes.addresses]):
            match await self._request(address, MessageType.WHERE):
                case {"actors": {**actors}} if found := [str(actors[name]) for name in SUPERVISORS if name in actors]:
                    self._supervisors = found
                    return

    async def _request(self, address: str, message_type: MessageType, *items: Any) -> Any:
        with contextlib.suppress(TrilogueError, Refused, TimeoutError):
            async with asyncio.timeout(self._limits.ask_timeout_ms / 1000):
                return await self._routes.ask(address, message_type, *items)
        return None
