"""Builds the URLs that a client sees from the headers that proxies add, and detects a rewritten path. No I/O. Rules:

1. Anybody can send these headers, so they shape only the response to their own request. Malformed values are ignored.
2. In a chain of proxies, the first value is that of the proxy nearest to the client.
3. A client may repeat its path in a header. If the two differ, the request is refused. The header never chooses the session,
   because the proxy's own rules and caches have seen the other path.
"""

import re
from typing import Final
from urllib.parse import quote, unquote

from trilogue.gateway.responses import BadRequest, Scope

PATH_HEADER: Final = b"trilogue-path"
_HOST: Final = re.compile(r"(?:[\w.~-]+|\[[0-9a-fA-F:.]+\])(?P<port>:[0-9]{1,5})?", re.ASCII)
_PREFIX: Final = re.compile(r"(?:/[\w.~%!$&'()*+=:@-]+)+", re.ASCII)


def as_sent(scope: Scope, path: str, headers: dict[bytes, bytes]) -> Scope:
    """Return the scope with the client's own percent-encoding of `path`. Raises `BadRequest` if it meant another path."""
    if (sent := headers.get(PATH_HEADER)) is None:
        return scope
    if (meant := unquote(sent)) != path:
        advice = "let it pass the path on as it came, as the guide to running gateways shows"
        raise BadRequest(400, f"a proxy has changed the path {meant!r:.300} to {path!r:.300}: {advice}")
    return {**scope, "raw_path": sent}


def root_path_of(scope: Scope) -> str:
    """Return the percent-encoded path at which the client reaches the gateway, without a final slash."""
    mounted = quote(str(scope.get("root_path", "")).rstrip("/"))
    prefix = _first(scope, b"x-forwarded-prefix").rstrip("/")
    is_included = f"{mounted}/".startswith(f"{prefix}/")  # The server may have been given the prefix as its root path.
    return mounted if is_included or not _PREFIX.fullmatch(prefix) else prefix + mounted


def origin_of(scope: Scope) -> str:
    """Return the scheme and host that the client has used, or "" if they are unknown, which leaves a URL relative."""
    pairs = (pair.partition("=") for pair in _first(scope, b"forwarded").split(";"))
    forwarded = {name.strip().lower(): value.strip(' \t"') for name, _, value in pairs}
    scheme = (forwarded.get("proto") or _first(scope, b"x-forwarded-proto")).lower()
    if not scheme and not (_first(scope, b"forwarded") or _first(scope, b"x-forwarded-for")):
        scheme = scope.get("scheme", "http")
    host = _HOST.fullmatch(forwarded.get("host") or _first(scope, b"x-forwarded-host") or _first(scope, b"host"))
    if host is None or scheme not in ("http", "https"):
        return ""
    port = _first(scope, b"x-forwarded-port")
    needs_port = not host["port"] and re.fullmatch("[0-9]{1,5}", port) and port not in ("80", "443")
    return f"{scheme}://{host[0]}:{port}" if needs_port else f"{scheme}://{host[0]}"


def _first(scope: Scope, wanted: bytes) -> str:
    value: bytes = next((value for name, value in scope["headers"] if name == wanted), b"")
    return value.partition(b",")[0].strip().decode("latin-1")
