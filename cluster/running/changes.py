"""Asks the Supervisor to change a running system, and follows the progress of added copies and partitions."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import LaunchError, Unavailable, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.settings import REDUNDANCY, Settings, changes, leaves_one_copy
from trilogue.cluster.files import session_names
from trilogue.cluster.ray_support.runtime_envs import INSTALLING
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, connection_to, wait_for
from trilogue.cluster.running.status import (
    StatusPoller,
    gather,
    gather_running,
    layout_in,
    leading,
    one_copy_in_words,
    record_in,
    session_actors_in,
    stores_in,
)
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Progress, run, shell_command_line, write_lines

LOOK_S: Final = 0.25
EFFECT_S_MAX: Final = 10.0
"""How long a refused retry waits until the status shows the effect of an earlier attempt."""


def notice_deadline() -> float:
    """Return the event loop's time by which Ray will have noticed a lost actor."""
    return asyncio.get_running_loop().time() + DEFAULT_LIMITS.ray_notice_ms / 1000


async def request_supervisor(
    system: LocatedSystem, request: wire.LeaderRequest[Any], *, is_done: Callable[[SystemStatus], bool] | None = None
) -> Any:
    """Send a request to the leading Supervisor, and retry if that Supervisor exits or moves.

    A retry may be refused because an earlier attempt has taken effect. If `is_done` then finds that effect, the result is None.

    Raises `Unavailable` if the request fails or is refused.
    """
    system.trust.need_all_rights("change the system")
    wait_ms = 2 * DEFAULT_LIMITS.machine_answer_ms  # The Supervisor persists the change on every machine.
    attempts = 0

    async def once() -> Any:
        nonlocal attempts
        supervisor = leading((await gather(system))["actors"])
        if supervisor is None:
            raise Unavailable("no Supervisor responds, and only a Supervisor can make this change: try again shortly")
        async with connection_to(supervisor["address"], system.trust) as connection:
            attempts += 1
            while True:
                try:
                    return await connection.request(request, timeout_ms=wait_ms)
                except Refused as refusal:
                    if INSTALLING not in refusal.text:  # Ray ends an installation that takes too long.
                        raise
                    write_lines(f"trilogue: {refusal.text}", stderr=True)

    await check_system_responds(system)
    try:
        return await retry_until(notice_deadline(), once)
    except Refused as refusal:
        if attempts > 1 and is_done is not None and await _takes_effect(system, is_done):
            return None
        raise Unavailable(refusal.text) from None


async def _takes_effect(system: LocatedSystem, is_done: Callable[[SystemStatus], bool]) -> bool:
    """Poll until `is_done`, because a Supervisor may be moving, or may not have received the other one's record yet."""

    async def check() -> bool:
        if not is_done(await gather(system)):
            raise Unavailable("the status does not show the change")
        return True

    try:
        return await retry_until(asyncio.get_running_loop().time() + EFFECT_S_MAX, check)
    except Unavailable:
        return False


def copies_in_words(found: SystemStatus) -> str:
    record = record_in(found)
    if record is not None and record.is_adding_copies:
        shares = [*_copied_frames(found, record.copies)]
        percent = 100 * sum(held for held, _ in shares) // max(1, sum(frames for _, frames in shares))
        return (
            f"growing from one copy to {record.copies}: {min(percent, 99)} % copied, {len(found['register']['answering'])} "
            "voting in the metadata quorum; until that is done, a lost disk can lose messages"
        )
    writers = session_actors_in(found["actors"]).values()
    copies = record.copies if record is not None else max((one["copies_wanted"] for one in writers), default=0)
    return ": ".join(one_copy_in_words(found["data"])) if copies == 1 else ""


def _copied_frames(status: SystemStatus, copies: int) -> Iterator[tuple[int, int]]:
    """Yield (frames that it has, frames of the log) for each added copy of each partition."""
    for bases, frames in zip(_first_frames(status), (max(1, one["committed"]) for one in status["partitions"]), strict=True):
        held = [min(frames, max(0, frames + 1 - base)) for base in bases]
        yield from ((count, frames) for count in [*held, *[0] * copies][1:copies])


def _first_frames(status: SystemStatus) -> Iterator[tuple[int, ...]]:
    """Yield for each partition, in ascending order, the frames from which its replicas hold the log."""
    logs = {name: one["partitions"] for name, one in stores_in(status["actors"]).items()}
    for log, partition in zip(layout_in(status).logs, status["partitions"], strict=True):
        yield tuple(sorted(logs[name][log]["base"] for name in partition["stores"] if log in logs.get(name, ())))


def add_copies(system: LocatedSystem, settings: Settings, timeout_s: float, progress: Progress) -> None:
    """Give a system with one copy the copies in `settings`, or join such a change, and wait until it is complete.

    Every message then has all its copies, and the metadata quorum its voters. The work goes on if this process ends. Raises
    `Unavailable`, or `LaunchError` if nothing has advanced for `timeout_s`.
    """
    poller, shown = StatusPoller(system), "no Supervisor responds"
    seen: set[int] = set()  # A process that keeps restarting repeats these states, which is no progress.
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            status = run(poller.status())
        except Unavailable:
            time.sleep(LOOK_S)
            continue
        supervisor, record = leading(status["actors"]), record_in(status)
        if supervisor is not None and supervisor["is_current"] and record is not None:
            if leaves_one_copy(settings, record):
                requested = {name: value for name, value in changes(settings).items() if name in REDUNDANCY}
                run(request_supervisor(poller.system, wire.Change(requested)))
            elif not record.is_adding_copies:
                return
            else:
                progress(shown := copies_in_words(status))
        if (now := hash((*_first_frames(status), *status["register"]["answering"], *status["missing"]))) not in seen:
            seen.add(now)
            deadline = time.monotonic() + timeout_s
        time.sleep(LOOK_S)
    raise LaunchError(f"no progress for {timeout_s:g} s, but the system keeps trying: {shown}; see `trilogue status`")


def division_in_words(found: SystemStatus) -> str:
    if (division := found.get("division")) is None:
        return ""
    growing = f"growing from {division['before']} to {division['partitions']} partitions"
    if division["step"] != "copying":
        return f"{growing}: the old logs are kept, because {division['problem'] or 'the new ones are still being verified'}"
    if division["problem"]:
        return f"{growing} has failed: {division['problem']}; `{partitions_command(found, division['before'])}` abandons it"
    return f"{growing}: {division['percent']} % copied"


def balance_in_words(found: SystemStatus) -> str:
    if (balance := found.get("balance")) is None:
        return ""
    left = {"replica": balance["replicas_left"], "writer": balance["writers_left"]}
    parts = [f"balancing: {' and '.join(counted(count, noun) for noun, count in left.items() if count)} left to move"]
    parts += [f"partition {one['partition']} is moving from {one['source']} to {one['target']}" for one in balance["moving"]]
    if balance["waits_for"]:
        parts.append(f"waiting for {balance['waits_for']}")
    return "; ".join(parts)


def partitions_command(found: SystemStatus, partitions: int) -> str:
    return shell_command_line("up", *(("--data", found["data"]) if found["data"] else ()), "--partitions", str(partitions))


def grow(system: LocatedSystem, partitions: int, timeout_s: float, progress: Progress) -> tuple[int, int] | None:
    """Begin a division, or abandon one if the system has `partitions` now. Then wait until the system has settled.

    Return the numbers (before, now), or None if nothing was changed. The work goes on if this process ends. Raises
    `SettingsDiffer`, `Unavailable`, or `LaunchError` if nothing has advanced for `timeout_s`.
    """
    status = run(gather_running(system))
    if len(status["partitions"]) == partitions and not status.get("division"):
        return None
    if "division" not in status and status["missing"]:  # A restarting actor would make the Supervisor refuse.
        progress(f"waiting for {', '.join(status['missing'])}")
        wait_for(lambda: not run(gather_running(system))["missing"], DEFAULT_LIMITS.come_back_ms)
    changed = run(request_supervisor(system, wire.Change({"partitions": partitions}))).get("partitions")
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
    children = (one["inheritance"] for one in session_actors_in(status["actors"]).values())
    return status.get("division"), sum(one["copied"] + one["checked"] for one in children if one)
