"""`trilogue tokens`: create tokens with limited rights, and rotate the system token."""

import time
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from trilogue import wire
from trilogue.actors.net.tokens import Prefix, Trust, new_token, read_token
from trilogue.actors.protocol.errors import NotAuthorized, UsageError
from trilogue.actors.protocol.rights import Rights
from trilogue.cli.commands.options import Address, Commands, Data, Json, named_by, named_path
from trilogue.cli.commands.output import end_with
from trilogue.cli.operations.gateway_launcher import check_installed
from trilogue.cluster.config.quantities import FOREVER, bytes_text, seconds_of, size_of
from trilogue.cluster.files import write_whole
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, data_unless_running, locate
from trilogue.cluster.running.status import gather_running, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import reporting_interruption, run, shell_command_line, shell_word

app = Commands(help="Create tokens with limited rights, and rotate the system token.", no_args_is_help=True)
DEFAULTS: Final = Rights("")


def _names(what: str) -> Any:
    return typer.Option(metavar="NAME", help=f"{what}; repeatable.")


def _prefixes(option: str) -> Any:
    return typer.Option(metavar="TEXT", help=f"Like {option}, for all names that begin with this text.")


def _listed(option: str, names: list[str] | None, prefixes: list[str] | None) -> list[str]:
    for name in names or ():
        if "*" in name:
            advice = f"{option}-prefix {shell_word(name.partition('*')[0])}"
            raise UsageError(f"{option} takes an exact name, and no pattern: for all names that begin alike, pass {advice}")
    return [*(names or ()), *map(Prefix, prefixes or ())]


def _bound(what: str) -> Any:
    return typer.Option(metavar="N", min=1, help=f"{what}, per process.")


@app.command(help="Create a token with only the rights that you list.")
def new(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The owner. Tokens with the same name share their limits.")],
    to: Annotated[Path, typer.Option(metavar="FILE", parser=named_path, help="The file to write the token to.")],
    read: Annotated[list[str] | None, _names("A session that the token may read")] = None,
    write: Annotated[list[str] | None, _names("A session that the token may send to")] = None,
    trim: Annotated[list[str] | None, _names("A session that the token may trim")] = None,
    sender: Annotated[list[str] | None, _names("A sender name that the token may use (default: NAME)")] = None,
    read_prefix: Annotated[list[str] | None, _prefixes("--read")] = None,
    write_prefix: Annotated[list[str] | None, _prefixes("--write")] = None,
    trim_prefix: Annotated[list[str] | None, _prefixes("--trim")] = None,
    sender_prefix: Annotated[list[str] | None, _prefixes("--sender")] = None,
    watch: Annotated[bool, typer.Option("--watch", help="Allow status, nodes, top, metrics and logs.")] = False,
    valid_for: Annotated[str, typer.Option(metavar="TIME", help="Lifetime, such as 30d, 12h, 90m or 45s.")] = FOREVER,
    connections: Annotated[int, _bound("Maximum open connections")] = DEFAULTS.connections_max,
    subscriptions: Annotated[int, _bound("Maximum subscribed sessions")] = DEFAULTS.subscriptions_max,
    requests_per_s: Annotated[int, _bound("Maximum requests and runs per second")] = DEFAULTS.requests_per_s,
    bytes_per_s: Annotated[
        str, typer.Option(metavar="SIZE", help="Maximum bytes per second in and out, per process.")
    ] = bytes_text(DEFAULTS.bytes_per_s),
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    if not (read or write or trim or read_prefix or write_prefix or trim_prefix or watch):
        raise UsageError("this token would have no rights: pass --read, --write, --trim or --watch")
    valid_s = seconds_of(valid_for, "--valid-for")
    rights = Rights(
        name,
        _listed("--read", read, read_prefix),
        _listed("--write", write, write_prefix),
        _listed("--trim", trim, trim_prefix),
        _listed("--sender", sender, sender_prefix),
        watch,
        connections,
        subscriptions,
        requests_per_s,
        size_of("--bytes-per-s", bytes_per_s, needs_unit=False),
        valid_s and round(time.time()) + valid_s,
    )
    issued = write_limited_token(address, data, rights, to)
    lifetime = "" if valid_s else ", and never expires (see --valid-for)"
    summary = (
        f"the token of {name} is in {to}{lifetime}: programs and commands use it with TRILOGUE_TOKEN_FILE={shell_word(to)}"
    )
    end_with({"to": str(to), **asdict(issued)}, json, summary)


@app.command(help="Print a token with all rights for the gateways that were started without a key file.")
def http(
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="The sender of the token's messages.")] = "owner",
    valid_for: Annotated[str, typer.Option(metavar="TIME", help="Lifetime, such as 30d, 12h, 90m or 45s.")] = "7d",
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    check_installed()
    from trilogue.gateway.auth.owner import owner_token

    if not (valid_s := seconds_of(valid_for, "--valid-for")):
        raise UsageError("a gateway's token must expire: give --valid-for a time, such as 30d")
    token = owner_token(own_token(address, data), name, valid_s)
    end_with({"name": name, "token": token}, json, token)


@app.command(help="Give the running system a new system token. The old one stays valid until `retire`.")
def rotate(address: Address = None, data: Data = None, json: Json = False) -> None:
    then = shell_command_line("tokens", "retire", *named_by(address, data))
    advice = f"Redistribute the token file and recreate all tokens with limited rights, then run `{then}`"
    _rotate(address, data, json, f"two tokens are valid. {advice}", is_new=True)


@app.command(
    help="Revoke the older system token and all tokens derived from it, including those of `tokens http`. "
    "This also applies to open connections."
)
def retire(address: Address = None, data: Data = None, json: Json = False) -> None:
    _rotate(address, data, json, "only the newest token is valid", is_new=False)


def _rotate(address: str | None, data: Path | None, json: bool, summary: str, *, is_new: bool) -> None:
    system = locate(address, data)
    system.trust.need_all_rights("rotate tokens")
    with reporting_interruption("rotating the token", "`trilogue doctor` shows how many tokens are valid"):
        has_changed = run(rotate_token(system, is_new))
    if not has_changed:
        first = shell_command_line("tokens", "rotate", *named_by(address, data))
        summary = f"only one token was valid already, so this command has revoked nothing. To replace it, first run `{first}`"
    end_with({"tokens": 2 if is_new else 1, "changed": has_changed}, json, summary)


# ---------------------------------------------------------------------- the steps of these commands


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
