"""`trilogue tokens new`: derive a token with limited rights from the system token."""

from pathlib import Path

from trilogue.actors.net.tokens import Trust, new_token, read_token
from trilogue.actors.protocol.errors import NotAuthorized, UsageError
from trilogue.actors.protocol.rights import Rights
from trilogue.cluster.files import write_whole
from trilogue.cluster.running.locate import data_unless_running, locate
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
    """Return true if the file contains any of `tokens`, in any encoding."""
    try:
        return bool({*Trust(read_token(path)).tokens()} & {*Trust(tokens).tokens()})
    except NotAuthorized:
        return False
