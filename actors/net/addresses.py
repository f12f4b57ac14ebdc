"""Network addresses of the form "host:port", and the responses in which actors list them.

An error about an address that a user has typed never quotes text that could be a password.
"""

import ipaddress
import re
from collections.abc import Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.errors import Unavailable, UsageError

ADVICE = "write HOST:PORT"
URL_ADVICE = "write HOST:PORT of an actor, as `trilogue status` shows it; a gateway's URL is only for HTTP clients"


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" into (host, port). IPv6 hosts are in brackets. Raises `Unavailable` if the address is malformed."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or len(port) > 5 or int(port) > 65_535:
        raise Unavailable(f"{address!r} is not an address: write it as HOST:PORT")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_beyond_loopback(socket_address: Any) -> bool:
    """Return whether other machines might reach this address of a socket. A transport in memory has no IP address."""
    try:
        return not ipaddress.ip_address(socket_address[0]).is_loopback
    except TypeError, ValueError:
        return False


def newest(routes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge WHERE responses. A store may know only stale writers, so the highest epoch wins for each partition."""
    writers: dict[int, list[Any]] = {}
    for route in routes:
        for partition, writer in route.get("writers", {}).items():
            writers[partition] = max(writers.get(partition, writer), writer)
    actors = {name: address for route in reversed(routes) for name, address in route.get("actors", {}).items()}
    addresses = sorted({address for route in routes for address in route["addresses"]} - {""})
    found = {**max(routes, key=lambda route: route.get("generation", 0)), "actors": actors, "addresses": addresses}
    return found | ({"writers": writers} if any("writers" in route for route in routes) else {})


def split_addresses(named: str, source: str) -> list[str]:
    """Split "host:port,host:port" into addresses. For invalid text, raise a `UsageError` naming `source` and the cause."""
    if not isinstance(named, str):
        raise UsageError(f"{source} is a {type(named).__name__}, not a str: {ADVICE}, with commas between several")
    addresses = [part.strip() for part in named.split(",") if part.strip()]
    for address in addresses:
        host, colon, port = address.rpartition(":")
        problem = host_problem(host.strip("[]") if colon else address, address)
        if not problem and not (colon and port.isdecimal() and len(port) <= 5 and 0 < int(port) <= 65_535):
            problem = "it needs a host and a port from 1 to 65535"
        if problem:
            shown, advice = shown_address(named if "@" in named else address), URL_ADVICE if "://" in address else ADVICE
            raise UsageError(f"{source} names {shown}, which is not a valid address ({problem}): {advice}")
    if not addresses:
        raise UsageError(f"{source} is empty: {ADVICE}")
    return addresses


def host_problem(host: str, address: str) -> str:
    """Return why the `host` part of `address` is not a valid host name or IP address, or "" if it is valid."""
    if "://" in address:
        return "it is a URL"
    if not host:
        return "the host is missing"
    if wrong := re.search(r"""[\s/\\@?#;'"<>=\[\]\x00-\x1f]""", host):
        return f"a host cannot contain {wrong[0]!r}"
    if host.count(":") == 1:
        return "it has two ports"
    try:
        host.encode("idna")  # `socket` encodes the host the same way, but its failure would not be an `OSError`.
    except UnicodeError:
        return "its host is not a valid name"
    return ""


def shown_address(address: str) -> str:
    """Quote an address for a message, without a user name, a password or a query."""
    return repr(re.sub(r"\?.*", "?…", re.sub(r"^(\w+://)?.*@", r"\1…@", address, flags=re.DOTALL), flags=re.DOTALL))
