"""Asks the Supervisor to change a running system, and follows the progress of a division (``control.divider``)."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any, Final

from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import LaunchError, SettingsDiffer, Unavailable
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.layout import DIVISION_SINCE
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.files import session_names
from trilogue.cluster.locate import LocatedSystem, check_system_responds, connection_to, wait_for
from trilogue.cluster.status import StatusPoller, gather, leading, record_in, session_actors_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Progress, run, shell_command_line

LOOK_S: Final = 0.25


def notice_deadline() -> float:
    """Return the event loop's time by which Ray will have noticed a lost actor."""
    return asyncio.get_running_loop().time() + DEFAULT_LIMITS.ray_notice_ms / 1000


async def request_supervisor(system: LocatedSystem, message_type: MessageType, *items: Any) -> Any:
    """Send a request to the leading Supervisor, and retry if that Supervisor exits or moves.

    Raises `Unavailable` if the request fails or is refused.
    """
    system.trust.need_all_rights("change the system")
    wait_ms = 2 * DEFAULT_LIMITS.machine_answer_ms  # The Supervisor persists the change on every machine.

    async def once() -> Any:
        supervisor = leading((await gather(system))["actors"])
        if supervisor is None:
            raise Unavailable("no Supervisor responds, and only a Supervisor can make this change: try again shortly")
        async with connection_to(supervisor["address"], system.trust) as connection:
            return await connection.request(message_type, *items, timeout_ms=wait_ms)

    await check_system_responds(system)
    try:
        return await retry_until(notice_deadline(), once)
    except Refused as refusal:
        raise Unavailable(refusal.text) from None


def division_in_words(found: SystemStatus) -> str:
    """Describe the division that is under way, or return an empty string if there is none."""
    if (division := found.get("division")) is None:
        return ""
    growing = f"growing from {division['before']} to {division['partitions']} partitions"
    if division["step"] != "copying":
        return f"{growing}: the old logs are kept, because {division['problem'] or 'the new ones are still being verified'}"
    if division["problem"]:
        return f"{growing} has failed: {division['problem']}; `{partitions_command(found, division['before'])}` abandons it"
    return f"{growing}: {division['percent']} % copied"


def partitions_command(found: SystemStatus, partitions: int) -> str:
    """Return the command that gives the system this many partitions."""
    return shell_command_line("up", *(("--data", found["data"]) if found["data"] else ()), "--partitions", str(partitions))


def grow(system: LocatedSystem, partitions: int, timeout_s: float, progress: Progress) -> tuple[int, int] | None:
    """Begin a division, or abandon one if the system has `partitions` now. Then wait until the system has settled.

    Return the numbers (before, now), or None if nothing was changed. The work goes on if this process ends. Raises
    `SettingsDiffer`, `Unavailable`, or `LaunchError` if nothing has advanced for `timeout_s`.
    """
    status = run(gather(system))
    if len(status["partitions"]) == partitions and not status.get("division"):
        return None
    if (supervisor := leading(status["actors"])) is not None and supervisor["version"] < DIVISION_SINCE:
        raise SettingsDiffer("more partitions need a newer release on every machine: upgrade the running system first")
    if "division" not in status and status["missing"]:  # A restarting actor would make the Supervisor refuse.
        progress(f"waiting for {', '.join(status['missing'])}")
        wait_for(lambda: not run(gather(system))["missing"], DEFAULT_LIMITS.come_back_ms)
    changed = run(request_supervisor(system, MessageType.CHANGE, {"partitions": partitions})).get("partitions")
    poller, shown = StatusPoller(system), ""
    seen: object = None
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(Unavailable):
            status = run(poller.status())
            if _has_settled(status, partitions):
                return changed and tuple(changed)
            division = status.get("division")
            if division and division["problem"]:
                raise LaunchError(division_in_words(status))
            progress(shown := division_in_words(status) or shown or "waiting for the SessionActors")
            if (now := _work_done(status)) != seen:
                seen, deadline = now, time.monotonic() + timeout_s
        time.sleep(LOOK_S)
    raise LaunchError(f"no progress for {timeout_s:g} s, but the system keeps trying: {shown}; see `trilogue status`")


def _has_settled(status: SystemStatus, partitions: int) -> bool:
    """Return whether no division runs, and the partitions are open. Raises `LaunchError` if someone chose another number."""
    record = record_in(status)
    if record is None or record.layouts.beside is not None or status.get("division"):
        return False
    if record.partitions != partitions:
        raise LaunchError(f"the change to {partitions} partitions was abandoned: the system has {record.partitions}")
    has_its_actors = session_actors_in(status["actors"]).keys() == {*session_names(record)}
    return has_its_actors and all(one["state"] == "open" for one in status["partitions"])


def _work_done(status: SystemStatus) -> object:
    children = (one.get("inheritance") for one in session_actors_in(status["actors"]).values())
    return status.get("division"), sum(one["copied"] + one["checked"] for one in children if one)
