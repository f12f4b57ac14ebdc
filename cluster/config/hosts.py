"""Resolves and compares the names of machines. Debian and Ubuntu resolve a machine's own name to 127.0.1.1."""

import contextlib
import ipaddress
import socket
from collections.abc import Iterable

from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster.config.ports import is_own_host, outward_address


def resolved(host: str) -> list[str]:
    """Return the addresses of `host`, the preferred one first. An unknown name has none."""
    with contextlib.suppress(OSError, UnicodeError):
        return [str(address) for *_, (address, *_) in socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)]
    return []


def is_loopback(host: str) -> bool:
    """Return whether `host` means loopback on every machine. No name is looked up."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def is_own_name(host: str) -> bool:
    """Return whether `host` is a machine's name that has only loopback addresses here."""
    return not is_loopback(host) and {*map(is_loopback, resolved(host))} == {True}


def network_address(host: str) -> str:
    """Return the address by which other machines know `host`, or "" if none is known. Explicit loopback stays loopback."""
    addresses = [outward_address()] if is_own_name(host) else resolved(host)
    return next((address for address in addresses if is_loopback(host) or not is_loopback(address)), "")


def is_same_host(first: str, second: str) -> bool:
    """Return whether two names or addresses belong to the same machine."""
    if first == second:
        return True
    ones, others = {*resolved(first)}, {*resolved(second)}
    return bool(ones & others) or (any(map(is_loopback, ones | others)) and is_own_host(first) and is_own_host(second))


def is_same_address(first: str, second: str) -> bool:
    """Return whether two addresses (HOST:PORT) name the same port of the same machine."""
    (host, _, port), (other_host, _, other_port) = first.rpartition(":"), second.rpartition(":")
    return port == other_port and is_same_host(host, other_host)


def check_node_addresses(used: Iterable[str], joined: Iterable[str]) -> None:
    """Raise `LaunchError` if actors would run on a Ray node whose address the other `joined` nodes cannot reach."""
    hidden, outside = sorted(filter(is_loopback, used)), sorted(host for host in joined if not is_loopback(host))
    if hidden and outside:
        raise LaunchError(
            f"a Ray node has joined as {hidden[0]}, which {outside[0]} cannot reach: restart it under its network address, "
            "with `trilogue node --head ADDRESS` or Ray's --node-ip-address"
        )
