"""Removes a benchmark's sessions from a system that it has not started."""

import asyncio
import contextlib
from collections.abc import Iterator

from trilogue.actors.protocol.errors import Forbidden, TrilogueError
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.driver import LoadTarget
from trilogue.bench.output.report import Progress
from trilogue.client import Client
from trilogue.cluster.terminal import run, shell_command_line, write_lines


@contextlib.contextmanager
def temporary_sessions(target: LoadTarget, prefix: str, progress: Progress) -> Iterator[None]:
    """Delete the sessions with this prefix when the block ends in any way. Raises `Forbidden` first if the token may not.

    The prefix is printed beforehand, for the case that this process is killed.
    """
    run(_check_rights(target, prefix))
    write_lines(f"trilogue: writing to the sessions {prefix}*, which are deleted at the end", stderr=True)
    try:
        yield
    finally:
        stopped_in = progress.now
        try:
            _delete_or_report(target, prefix, progress)
        except KeyboardInterrupt:  # The first signal has come during the deletion. Further ones are ignored for a while.
            _delete_or_report(target, prefix, progress)
            raise
        progress.now = stopped_in  # An interruption is reported with its phase.


async def _check_rights(target: LoadTarget, prefix: str) -> None:
    async with target.client() as client:
        try:
            await client.delete(f"{prefix}none")
        except Forbidden as error:
            raise Forbidden(f"the benchmark could not delete its sessions afterwards, so it sends nothing: {error}") from None


def _delete_or_report(target: LoadTarget, prefix: str, progress: Progress) -> None:
    try:
        run(_delete_all(target, prefix, progress))
    except TrilogueError as error:
        listing = shell_command_line("sessions", "--address", target.address, names=[f"{prefix}*"])
        write_lines(
            f"warning: the sessions {prefix}* could not be deleted ({error}): "
            f"list them with `{listing}`, and remove them with `trilogue delete`",
            stderr=True,
        )


async def _delete_all(target: LoadTarget, prefix: str, progress: Progress) -> None:
    """Delete until nothing is left after a pause, because the last messages of a killed client may still be in flight."""
    deleted = 0

    def show(done: int) -> None:
        with contextlib.suppress(OSError):  # The terminal may be gone.
            progress.phase("deleting its sessions", done)

    async def delete_listed(client: Client) -> bool:
        nonlocal deleted
        before, after = deleted, ""
        while page := await client.sessions(prefix=prefix, after=after, limit=limits.PAGE_MESSAGES):
            await for_each([one.session for one in page], client.delete, limits.DELETE_AT_ONCE_SESSIONS)
            deleted, after = deleted + len(page), page[-1].session
            show(deleted)
        return deleted > before

    show(0)
    async with target.client() as client:
        await delete_listed(client)
        await asyncio.sleep(limits.LATE_MESSAGES_S)
        while await delete_listed(client):  # noqa: ASYNC110
            await asyncio.sleep(limits.LATE_MESSAGES_S)
