"""Make gateways visible in `trilogue status` and the metrics.

The system does not manage its gateways: anyone with its token can start one on any machine. So each gateway periodically
reports to both Supervisors, which list the reports in their status. Serving requests does not depend on these reports.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import Limits
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.client.connection.routes import Routes
from trilogue.cluster.status_types import GatewayReport, GatewayState, GatewayStatus

OPEN: Final = "open"
SILENT: Final = "silent"
STOPPED: Final = "stopped"
MISSED_REPORTS_MAX: Final = 3
TEXT_CHARACTERS_MAX: Final = 300


class GatewayList:
    """A Supervisor's list of the gateways that have reported recently. No I/O."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._reports = BoundedCache[str, tuple[float, GatewayStatus]](limits.gateways_listed_max)  # by name

    def add(self, report: Mapping[Any, Any], now_s: float) -> None:
        """Record a report. Unknown keys are ignored, and missing numbers are 0."""

        def text(key: str) -> str:
            return str(report.get(key, ""))[:TEXT_CHARACTERS_MAX]

        def number(key: str) -> int:
            value = report.get(key)
            return value if type(value) is int else 0

        entry = GatewayStatus(
            name=text("name"),
            url=text("url"),
            state=STOPPED if report.get("state") == STOPPED else OPEN,
            readers=number("readers"),
            sessions=number("sessions"),
            requests=number("requests"),
            delayed=number("delayed"),
            refused=number("refused"),
            failed=number("failed"),
        )
        self._reports.put(entry["name"], (now_s, entry))

    def status(self, now_s: float) -> list[GatewayStatus]:
        """Return the gateways sorted by name. A stopped or unresponsive gateway stays listed for `gateway_listed_ms`."""
        limits = self._limits
        listed: list[GatewayStatus] = []
        for _, (reported_s, report) in sorted(self._reports.items()):
            age_ms = 1000 * (now_s - reported_s)
            is_overdue = report["state"] == OPEN and age_ms > MISSED_REPORTS_MAX * limits.gateway_report_ms
            if age_ms <= limits.gateway_listed_ms:
                state = SILENT if is_overdue else report["state"]
                listed.append(report if state == OPEN else {**report, "state": state, "readers": 0, "sessions": 0})
        return listed


class Reporter:
    """Sends one gateway's `status()` to the Supervisors. Failures are ignored: the next report follows soon."""

    def __init__(self, routes: Routes, limits: Limits, status: Callable[[], GatewayReport]) -> None:
        self._routes = routes
        self._limits = limits
        self._status = status
        self._supervisors: list[str] = []

    async def run(self) -> None:
        while True:
            await self._find_supervisors()
            await self.report(OPEN)
            await asyncio.sleep(self._limits.gateway_report_ms / 1000)

    async def report(self, state: GatewayState) -> None:
        """Send one report. This takes at most `ask_timeout_ms`."""
        report = {**self._status(), "state": state}
        await asyncio.gather(*(self._request(address, wire.Gateway(report)) for address in self._supervisors))

    async def _find_supervisors(self) -> None:
        for address in dict.fromkeys([*self._supervisors, *self._routes.addresses]):
            match await self._request(address, wire.Where()):
                case {"actors": {**actors}} if found := [str(actors[name]) for name in SUPERVISORS if name in actors]:
                    self._supervisors = found
                    return

    async def _request(self, address: str, request: wire.Request[Any]) -> Any:
        with contextlib.suppress(TrilogueError, Refused, TimeoutError):
            async with asyncio.timeout(self._limits.ask_timeout_ms / 1000):
                return await self._routes.ask(address, request)
        return None
