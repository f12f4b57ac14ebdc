"""Sends a signal or a stop to a stored call, as an amendment of its actor's commit (``signals``). No worker is needed. Rules:

1. If a worker is about to decide what becomes of the signal or the stop, its sender waits for that, for a bounded time.
2. The signals of restricted callers may fill only half of the room, so that those of all other callers still succeed.
3. Signals that no call wants must not block one that is needed. So the running call's first signal with a name may use another
   half of the room, and twice the room if the call is suspended for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import InvalidArguments, MessageTooLarge, Overloaded, VersionMismatch
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.client.commits.amending import NumberedCommit, amend_commit
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.commits.signals import SIGNALS_BYTES_MAX, SIGNALS_MAX, SIGNALS_SINCE, CallSignal
from trilogue.client.parts import ClientParts

VERDICT_S_MAX: Final = 2.0
POLL_FIRST_S: Final = 0.004
POLL_S_MAX: Final = 0.25
BODY_SHARE: Final = 16  # The signals take at most this fraction of a message, so that a full commit still fits beside them.


async def check_workers(access: PartitionAccess, group: str) -> bool:
    """Return whether the group has a worker. Raises `VersionMismatch` if an earlier release would ignore a signal."""

    def read(status: Any) -> tuple[int, bool]:
        versions = status.get("worker_versions", {group: 0})
        return versions.get(group, SIGNALS_SINCE), group in versions

    version, has_workers = await access.links.ask(access.log, read, MessageType.STATUS)
    if version < SIGNALS_SINCE:
        raise VersionMismatch(f"an earlier release knows no signals and stops: upgrade all machines and {group}'s workers")
    return has_workers


async def signal_call(parts: ClientParts, group: str, session: str, signal: CallSignal, *, is_restricted: bool = False) -> bool:
    """Implement `CallHandle.signal`. The call must exist."""
    _check_room(HandlerCommit(0), signal, parts.links.limits, is_restricted)

    async def change(newest: NumberedCommit) -> HandlerCommit | None:
        commit = newest.commit
        if _has(commit, signal) or signal.seq <= commit.cursor or signal.seq in commit.cancelled:
            return None
        _check_room(commit, signal, parts.links.limits, is_restricted)
        return commit._replace(signals=[*commit.signals, signal])

    async def once(access: PartitionAccess, names: GroupSessionNames) -> tuple[HandlerCommit, bool]:
        has_workers = await check_workers(access, group)
        return (await amend_commit(access, names, session, change, wakes=False, signals=True)).commit, has_workers

    def is_awaited(commit: HandlerCommit) -> bool:
        is_next = signal in commit.signals and signal.seq == commit.cursor + 1 and commit.parked is None
        return is_next and commit.suspension is not None and signal.name in commit.suspension.receives

    commit, has_workers = await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))
    is_stored = _has(commit, signal)
    if has_workers and is_awaited(commit):
        commit = await poll_commit(parts, group, session, lambda newer: signal not in newer.signals, VERDICT_S_MAX) or commit
    if refusal := commit.taken.get(signal.token):
        raise InvalidArguments(f"call {signal.seq} of {session!r} has refused the signal {signal.name!r}: {refusal}")
    return is_stored


def _has(commit: HandlerCommit, signal: CallSignal) -> bool:
    return signal.token in commit.taken or any(one.token == signal.token for one in commit.signals)


def _check_room(commit: HandlerCommit, signal: CallSignal, limits: Limits, is_restricted: bool) -> None:
    bytes_max = min(SIGNALS_BYTES_MAX, limits.body_bytes_max // BODY_SHARE)
    if signal.size_bytes > bytes_max // 2:
        text = f"the signal {signal.name!r} takes {signal.size_bytes:,} bytes, and the limit is {bytes_max // 2:,}"
        raise MessageTooLarge(f"{text}: store the value in a session, and signal its seq")
    halves = 1 if is_restricted else 2
    if signal.seq == commit.cursor + 1 and not any((one.seq, one.name) == (signal.seq, signal.name) for one in commit.signals):
        halves = 4 if commit.suspension is not None and signal.name in commit.suspension.receives else halves + 1
    room_bytes = min(halves * bytes_max // 2, max(bytes_max, limits.body_bytes_max - MIB))  # A commit takes up to 1 MiB.
    size_bytes = sum(one.size_bytes for one in (*commit.signals, signal))
    if 2 * len(commit.signals) >= halves * SIGNALS_MAX or size_bytes > room_bytes:
        raise Overloaded(f"the actor has no room beside the {len(commit.signals):,} signals that its calls have not received")


async def poll_commit(
    parts: ClientParts, group: str, session: str, holds: Callable[[HandlerCommit], bool], patience_s: float
) -> HandlerCommit | None:
    """Return the session's newest commit once `holds` is true of it, or None after `patience_s` (rule 1)."""
    clock, delay_s = asyncio.get_running_loop().time, POLL_FIRST_S
    end_s = clock() + patience_s
    newest = partial(with_partition_for, parts, group, session, lambda access, names: access.newest_commit(names, session))
    while clock() < end_s:
        await asyncio.sleep(delay_s)
        _, commit = await retry_until(parts.links.deadline(), newest)
        if holds(commit):
            return commit
        delay_s = min(1.5 * delay_s, POLL_S_MAX)
    return None
