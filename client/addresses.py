"""Validates network addresses that users type. Error messages never quote text that could be a password."""

import re

from trilogue.actors.protocol.errors import UsageError

ADVICE = "write HOST:PORT"
URL_ADVICE = "write HOST:PORT of an actor, as `trilogue status` shows it; a gateway's URL is only for HTTP clients"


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
