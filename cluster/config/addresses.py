"""Chooses the address and port that each actor listens on, and resolves and compares the names of machines.

Ports that were chosen automatically are reused across restarts where possible, so that known addresses stay valid. Names need
care, because Debian and Ubuntu resolve a machine's own name to 127.0.1.1.
"""

import contextlib
import ipaddress
import random
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster.config.settings import ANY_HOST, LOOPBACK, split_listen

PORTS: Final = range(20_000, 32_000)
"""The port range for actors. It lies above Ray's worker ports, and below the ephemeral ports of outgoing connections."""
PORT_TRIES: Final = 200


def listening(listen: str | None, machines: int, ray_host: str = LOOPBACK[0]) -> tuple[str, int]:
    """Return the (host, first port) for the actors to listen on. By default, that is Ray's address here, `ray_host`.

    Raises `LaunchError` if stores on several machines would share an address.
    """
    is_private = machines == 1 and ray_host in LOOPBACK
    host, port = split_listen(listen or f"{LOOPBACK[0] if is_private else ANY_HOST[0]}:0")
    if machines > 1 and host not in ANY_HOST:
        raise LaunchError(
            f"the stores are on {machines} machines and cannot share the address {host}: leave --listen out, or write "
            f"{ANY_HOST[0]}:{port} so that each actor listens on its own machine's address"
        )
    return host, port


def check_host(host: str) -> None:
    """Raise `LaunchError` unless this machine can listen on `host`."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError as error:
        cause = error.strerror or error
        raise LaunchError(f"cannot listen on {host}: {cause}; give --listen an address of this machine") from None


def is_own_host(host: str) -> bool:
    try:
        check_host(host.strip("[]"))
    except LaunchError:
        return False
    return True


def choose_ports(names: Sequence[str], host: str, first: int, before: Mapping[str, int]) -> dict[str, int]:
    """Return a port for each actor, counting up from `first`. If `first` is 0, each actor keeps its previous port if possible,
    and otherwise gets a free port. Raises `LaunchError` if a requested port is in use."""
    probe = host if host in LOOPBACK else ("::" if ":" in host else "0.0.0.0")
    if first:
        if first + len(names) - 1 > 65_535:
            raise LaunchError(f"--listen {host}:{first}: {len(names)} consecutive ports are needed: choose a lower port")
        for port in range(first, first + len(names)):
            if not is_free(probe, port):
                raise LaunchError(f"port {port} on {host} is taken: choose another one with --listen {host}:PORT (0: any)")
        return {name: first + k for k, name in enumerate(names)}
    chosen: dict[str, int] = {}
    for name in names:
        candidates = [before.get(name, 0), *random.sample(PORTS, PORT_TRIES)]
        free = (port for port in candidates if port and port not in chosen.values() and is_free(probe, port))
        chosen[name] = next(free, 0)
    return chosen


def free_port(candidates: Iterable[int], host: str = "127.0.0.1") -> int:
    """Return the first free port in `candidates`. Raises `LaunchError` if none is free."""
    for port in candidates:
        if is_free(host, port):
            return port
    raise LaunchError(f"no free port was found on {host}: try again")


def is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def outward_address() -> str:
    """Return this machine's address on its network, or loopback if it has none. Sends no packet."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            # Connecting a UDP socket only looks up the route. The target is an address that is reserved for documentation.
            probe.connect(("192.0.2.1", 9))
            return str(probe.getsockname()[0])
        except OSError:
            return "127.0.0.1"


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
    if first == second:
        return True
    ones, others = {*resolved(first)}, {*resolved(second)}
    return bool(ones & others) or (any(map(is_loopback, ones | others)) and is_own_host(first) and is_own_host(second))


def is_same_address(first: str, second: str) -> bool:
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
