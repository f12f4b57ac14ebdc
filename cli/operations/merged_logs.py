"""`trilogue logs`: merge the event logs of all machines (`actors.runtime.event_log`) in time order."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, LOG_EVENTS_MAX
from trilogue.actors.runtime.event_log import Event, read_logs
from trilogue.cli.operations.nodes import machines_of
from trilogue.cluster.running.locate import ask, data_unless_running, locate
from trilogue.cluster.running.status import StatusPoller


async def recent_events(
    address: str | None, data: Path | None, level: int, last: int, on_silent: Callable[[str], None], *, follow: bool
) -> AsyncIterator[Event]:
    """Yield the `last` newest events from the machines that respond. With `follow`, keep yielding new events.

    `on_silent` gets each other machine once.

    Without `follow`, a stopped system's events are read from its data directory on this machine. Raises `NotAuthorized`, or
    `Unavailable` if no actor responds to the first request.
    """
    directory = await data_unless_running(address, data)
    if directory is not None and (directory / "logs").is_dir() and not follow:
        for event in read_logs(directory / "logs", "", level, last):
            yield event
        return
    system = locate(address, data)
    poller, seen = StatusPoller(system), dict[str, str]()  # `seen` maps each machine to the time of its newest event.

    silent = set[str]()

    def report_silent(machine: str) -> None:
        if machine not in silent:
            silent.add(machine)
            on_silent(machine)

    async def of_machine(machine: str, address: str) -> list[Event]:
        after = seen.get(machine, "")
        query = after, level, LOG_EVENTS_MAX if machine in seen else last
        events: list[Event] = []
        try:
            events = await ask(address, system.trust, wire.Logs(*query), timeout_ms=DEFAULT_LIMITS.request_timeout_ms)
            seen[machine] = events[-1]["time"] if events else after
        except Unavailable:
            report_silent(machine)
        return [{**event, "machine": machine} for event in events]

    async def new_events() -> list[Event]:
        status = await poller.status()
        for one in machines_of(status):
            if one["state"] == "away":
                report_silent(one["machine"])
        addresses = {address.rpartition(":")[0]: address for address in status["addresses"]}
        found = await asyncio.gather(*(of_machine(*one) for one in addresses.items()))
        return sorted((event for events in found for event in events), key=lambda event: event["time"])

    for event in (await new_events())[-last:]:
        yield event
    while follow:
        await asyncio.sleep(DEFAULT_LIMITS.watch_ms / 1000)
        with contextlib.suppress(Unavailable):
            for event in await new_events():
                yield event
