"""Reads and changes where a system stands in a move (``move_states``). Each function can raise `Unavailable`."""

import asyncio
import secrets
from functools import partial

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.move_states import NO_MOVE, MoveStage, MoveState
from trilogue.actors.protocol.layout import Layout
from trilogue.client.connection.links import Links


async def move_states(links: Links) -> list[MoveState]:
    """Return each partition's state. They differ only after an interrupted change."""

    async def read_all(layout: Layout) -> list[MoveState]:
        return [await _replace(links, log, NO_MOVE, NO_MOVE) for log in layout.logs]

    return await links.across(read_all)


async def set_move(links: Links, before: list[MoveState], wanted: MoveState) -> None:
    """Give `wanted` to all partitions, whose states `move_states` has returned."""
    logs = (await links.layout()).logs
    if len(logs) != len(before):
        raise Unavailable("the system has got more partitions meanwhile: repeat the command")
    for log, known in zip(logs, before, strict=True):
        if known != wanted and (found := await _replace(links, log, known, wanted)) != wanted:
            cause = "a worker has started" if found == known else "another command has changed the move"
            raise Unavailable(f"{cause} meanwhile, and some partitions may be closed: see `trilogue status`, and repeat this")


async def _replace(links: Links, log: int, before: MoveState, wanted: MoveState) -> MoveState:
    return await links.ask(log, MoveState.of, wire.MoveState(log, before, wanted))


async def close_source(links: Links) -> str:
    """Close a system for the last round, unless it is closed, and return `MoveState.closing`.

    Raises `UsageError` if it has workers or is a target.
    """
    states = await move_states(links)
    check_is_no_target(states)

    async def check_workers(layout: Layout) -> None:
        statuses = [await links.ask(log, dict, wire.Status()) for log in layout.logs]
        if groups := sorted({group for status in statuses for group, workers in status["workers"].items() if workers}):
            raise _HasWorkers(" and ".join(f"`trilogue handlers stop {group}`" for group in groups))

    deadline = asyncio.get_running_loop().time() + links.limits.workers_leave_ms / 1000
    try:
        await retry_until(deadline, partial(links.across, check_workers))
    except _HasWorkers as commands:
        text = "the system has running workers, whose steps would run again in the new one, so it was not closed"
        raise UsageError(f"{text}: first run {commands}") from None
    closing = states[0].closing if all(one == states[0] and one.refusal for one in states) else secrets.token_hex(8)
    await set_move(links, states, MoveState(MoveStage.LEFT, closing))
    return closing


async def reopen_source(links: Links) -> bool:
    """Undo `close_source`, and return whether a partition was closed."""
    states = await move_states(links)
    if was_closed := any(one.refusal for one in states):
        await set_move(links, states, NO_MOVE)
    return was_closed


class _HasWorkers(Unavailable):
    """The text has the commands that stop them."""


def check_is_no_target(states: list[MoveState]) -> None:
    """Raise `UsageError` if a command for the source of a move has reached its target."""
    if target := next((one for one in states if one.is_target), None):
        raise UsageError(f"{target.refusal}: run this command on that system. To give up this one, stop it and delete its data")
