"""Network addresses of the form "host:port", and the responses in which actors list them."""

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.errors import Unavailable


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
