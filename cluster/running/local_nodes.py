"""Lets commands find the `trilogue node` processes of this machine.

A node holds an abstract socket that is named after its head, because a lock file in a home directory could be shared with other
machines. Any user can create such a socket, so a command uses its system only if its own user has that node's files.
"""

import contextlib
import errno
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryUnusable, LaunchError
from trilogue.cluster.config.addresses import is_same_address
from trilogue.cluster.files import make_directory, write_whole
from trilogue.cluster.ray_support.ray_auth import read_settings_again

SOCKET_PREFIX: Final = "trilogue node "


def peer_file(head: str) -> Path:
    """Return the file in which the head at this address keeps its peers (``on_ray.head_guards``)."""
    return Path.home() / ".ray" / f"witnesses-{head}.json"


def _data_note(head: str) -> Path:
    return Path.home() / ".ray" / f"data-{head}"


@contextlib.contextmanager
def only_node_of(head: str, data: Path) -> Iterator[None]:
    """Be this machine's node of that head during the block. Raises `LaunchError` if it has one already."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0{SOCKET_PREFIX}{head}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise LaunchError(f"`trilogue node` is already running on this machine, for the head at {head}") from None
        with contextlib.suppress(DirectoryUnusable):  # Commands then ask for --data.
            make_directory(_data_note(head).parent)
            write_whole(_data_note(head), os.fsencode(data))
        yield


def running_heads() -> list[str]:
    """Return the head's address for each node on this machine, of any user."""
    try:
        sockets = Path("/proc/net/unix").read_text(errors="replace")
    except OSError:
        return []
    return sorted(re.findall(rf" @{SOCKET_PREFIX}([0-9a-f.:\[\]]+)$", sockets, re.MULTILINE))


def own_nodes() -> dict[str, Path]:
    """Return {head's address: data directory} for this user's nodes on this machine."""
    found = {}
    for head in running_heads():
        with contextlib.suppress(OSError, RuntimeError):  # The user may have no home.
            found[head] = Path(os.fsdecode(_data_note(head).read_bytes()))
    return found


def node_data() -> Path | None:
    directories = {*own_nodes().values()}
    return directories.pop() if len(directories) == 1 else None


def _heads_of(data: Path) -> list[str]:
    return [head for head, directory in own_nodes().items() if directory.resolve() == data.resolve()]


def head_of(data: Path) -> str | None:
    """Return the head of this user's node for the directory, if there is one. Raises `LaunchError` if there are several."""
    heads = _heads_of(data)
    if len(heads) > 1:
        raise LaunchError(f"{data} has nodes of the Rays at {' and '.join(heads)}: choose one with --ray-address")
    return heads[0] if heads else None


def forget_peers(data: Path) -> None:
    """Let a head on this machine start although it reaches no other machine of the system in `data`."""
    for head in _heads_of(data):
        peer_file(head).unlink(missing_ok=True)


def prepare_for_node(address: str) -> str:
    """If a node on this machine belongs to the Ray at `address`, make this process and its children use its TLS.

    `address` may be "auto". Return the address to connect to, which its certificate names. Raises `LaunchError`.
    """
    wanted = os.environ.get("RAY_ADDRESS") or address if address == "auto" else address
    heads = [head for head in running_heads() if wanted == "auto" or is_same_address(head, wanted)]
    if not heads:
        return address
    from trilogue.cluster.running import ray_tls

    if ray_tls.SWITCH not in os.environ:
        if not (heads[0] in own_nodes() and ray_tls.has_certificate()):
            ray_tls.issue_certificate()
        if refusal := ray_tls.refusal_by(heads[0], ray_tls.tls_variables()):
            raise LaunchError(f"cannot join Ray at {heads[0]}: {refusal}")
        os.environ.update(ray_tls.tls_variables())
        read_settings_again()
    return heads[0] if len(heads) == 1 else address
