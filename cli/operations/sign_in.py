"""The link with which a command signs its user in at a gateway, without leaving a token in a log that others can read."""

import contextlib
import html
import os
import stat
import sys
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.client.paths import users_directory
from trilogue.cluster.files import make_directory, write_whole

if TYPE_CHECKING:
    from trilogue.gateway.serving.standalone import GatewayOptions

FIRST_PROCESS_OUTPUT: Final = "/proc/1/fd/1"


def sign_in_lines(url: str, options: GatewayOptions, system_token: str) -> list[str]:
    """Return the lines for standard output that say how to sign in. A gateway with key files has none."""
    from trilogue.gateway.auth.owner import COMMAND, sign_in_link

    if options.keys:
        return []
    link = sign_in_link(url, system_token)
    shown = "" if _is_container_log() else link if _is_output_private() else _redirect_to(link)
    return [f"to sign in to the chat page and the console, open {shown or f'{url}/#token=$({COMMAND})'}"]


def _is_container_log() -> bool:
    """A container's log is the output of its first process. Its readers cannot open a file inside the container either."""
    try:
        return os.path.samestat(os.fstat(sys.stdout.fileno()), os.stat(FIRST_PROCESS_OUTPUT))
    except OSError, ValueError:
        return False


def _is_output_private() -> bool:
    """Return whether the output is a terminal, a pipe or a private file. systemd's journal is a socket."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError, ValueError:
        return False
    return sys.stdout.isatty() or stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and not mode & 0o077)


def _redirect_to(link: str) -> str:
    """Write a private page that leads to the link, and return its URL. Return "" if the user has no place for it."""
    if (state := users_directory("XDG_STATE_HOME", ".local/state")) is not None:
        page, target = state / "sign-in" / f"{urlsplit(link).port}.html", html.escape(link)
        content = f'<!doctype html><meta http-equiv="refresh" content="0;url={target}"><a href="{target}">Sign in</a>\n'
        with contextlib.suppress(DirectoryUnusable):
            make_directory(page.parent)
            write_whole(page, content.encode())
            return page.as_uri()
    return ""
