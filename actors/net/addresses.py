"""Network addresses of the form "host:port"."""

from trilogue.actors.protocol.errors import Unavailable


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" into (host, port). IPv6 hosts are in brackets. Raises `Unavailable` if the address is malformed."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or len(port) > 5 or int(port) > 65_535:
        raise Unavailable(f"{address!r} is not an address: write it as HOST:PORT")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Format a host and a port as "host:port", with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
