"""`trilogue tokens`: derive a token with limited rights from the system token, add a second one, or revoke the older one."""

from pathlib import Path

from trilogue import wire
from trilogue.actors.net.tokens import Trust, new_token, read_token
from trilogue.actors.protocol.errors import NotAuthorized, UsageError
from trilogue.actors.protocol.rights import Rights
from trilogue.cluster.files import write_whole
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, data_unless_running, locate
from trilogue.cluster.running.status import gather_running, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import run


def own_token(address: str | None, data: Path | None) -> str:
    """Return the token with which this command would connect. The system may be stopped."""
    directory = run(data_unless_running(address, data))
    return read_token(directory / "token") if directory is not None else locate(address, data).token


def write_limited_token(address: str | None, data: Path | None, rights: Rights, to: Path) -> Rights:
    """Write the token to the file `to`, and return the rights in it. Raises `UsageError` if `to` holds the system token."""
    own = own_token(address, data)
    if to.is_file() and _holds_any(to, own):
        raise UsageError(f"{to} holds the token that this command uses and must not be overwritten: name another file")
    token = new_token(own, rights)
    write_whole(to, f"{token}\n".encode(), keeps_owner=True)
    return Trust(token).rights or rights


def _holds_any(path: Path, tokens: str) -> bool:
    try:
        return bool({*Trust(read_token(path)).tokens()} & {*Trust(tokens).tokens()})
    except NotAuthorized:
        return False


async def rotate_token(system: LocatedSystem, is_new: bool) -> bool:
    """Add a second token, or retire the older one. Return False if there was none. Raises as `request_supervisor` does."""
    await check_system_responds(system)
    found = await gather_running(system)
    before = record_in(found)

    def is_done(status: SystemStatus) -> bool:
        # Two valid tokens prove nothing, because an earlier command may have added the second.
        now = record_in(status)
        has_changed = before is not None and now is not None and now.token_changes > before.token_changes
        return has_changed and all(one["tokens"] == (2 if is_new else 1) for one in status["actors"].values())

    await request_supervisor(system, wire.Rotate(is_new), is_done=is_done)
    return is_new or any(one["tokens"] != 1 for one in found["actors"].values())
