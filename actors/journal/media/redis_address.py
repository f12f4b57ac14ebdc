"""Parses the URL of a Redis store: `redis://HOST[:PORT][/DB]`, or `rediss://…` for TLS.

The options are `?replicas=N` (each append also waits for N replicas) and `?ca_file=FILE` (the CA certificate that signed the
server's certificate). The URL never contains a password, so it is safe to display and to write to files.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit

from trilogue.actors.protocol.errors import InvalidSettings

SCHEMES: Final = ("redis", "rediss")
PORT: Final = 6379
DATABASES_MAX: Final = 1 << 20
REPLICAS_MAX: Final = 16
_PLAIN: Final = "/+,:=;~!$'()*"
"""The characters other than letters and digits that need no URL quoting in a file name."""
_HOST: Final = re.compile(r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?(?:/\d{1,7}(?=$|\?)|(?=$|[/?]))", re.ASCII)
_OPTION: Final = re.compile(r"[a-z_]{1,20}")


class RedisAddress(NamedTuple):
    host: str
    port: int
    database: int = 0
    tls: bool = False
    replicas: int = 0
    ca_file: str = ""

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        options = [f"replicas={self.replicas}"] if self.replicas else []
        options += [f"ca_file={quote(self.ca_file, safe=_PLAIN)}"] if self.ca_file else []
        scheme = "rediss" if self.tls else "redis"
        return f"{scheme}://{host}:{self.port}/{self.database}" + ("?" + "&".join(options) if options else "")

    @property
    def shown(self) -> str:
        """The URL without its options, for messages."""
        return self.url.partition("?")[0]


WITNESS: Final = "witness.json"


class RedisClusterNode(NamedTuple):
    """A node of a Redis Cluster, master or replica. `name` is its id in the cluster."""

    name: str
    host: str
    port: int


def is_redis(url: str) -> bool:
    return url.partition("://")[0].lower() in SCHEMES and "://" in url


def parse_redis_url(url: str) -> RedisAddress:
    """Parse a Redis URL. Raises `InvalidSettings`, whose message omits any part of the URL that could be a password."""
    shown = redact_store_url(url)
    scheme, _, rest = url.partition("://")
    if "@" in rest:
        raise InvalidSettings(
            f"--store {shown}: leave the user and the password out of the URL; they come from TRILOGUE_REDIS_USERNAME and "
            "TRILOGUE_REDIS_PASSWORD (or the file that TRILOGUE_REDIS_PASSWORD_FILE names)"
        )
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port or PORT
    except ValueError:
        raise InvalidSettings(f"--store {shown}: write redis://HOST:PORT/DB, with a PORT up to 65535") from None
    options = dict(_option(word) for word in parts.query.split("&") if word)
    database = parts.path.strip("/") or "0"
    replicas = options.pop("replicas", "0")
    ca_file = options.pop("ca_file", "")
    if options:
        plain = all(value and _OPTION.fullmatch(name) for name, value in options.items())
        what = ", ".join(options) if plain else "one of its options"
        raise InvalidSettings(f"--store {shown}: cannot recognise {what}; the options are replicas and ca_file")
    if not host or parts.fragment or scheme.lower() not in SCHEMES:
        raise InvalidSettings(f"--store {shown}: write redis://HOST:PORT/DB or rediss://HOST:PORT/DB")
    if not _is_number(database, DATABASES_MAX - 1):
        raise InvalidSettings(f"--store {shown}: the database must be a whole number")
    if not _is_number(replicas, REPLICAS_MAX):
        raise InvalidSettings(f"--store {shown}: replicas must be a whole number from 0 to {REPLICAS_MAX}")
    return RedisAddress(host, port, int(database), scheme.lower() == "rediss", int(replicas), ca_file)


def redact_store_url(url: str) -> str:
    """Return the part of a URL that is safe to display: its scheme, and its host unless that might be part of a password."""
    scheme, separator, rest = url.partition("://")
    if not separator or not scheme.isalpha():
        return "…"
    host = _HOST.match(rest) if "@" not in rest else None
    if host is None:
        return f"{scheme}://…"
    return f"{scheme}://{host[0]}" + ("/…" if rest.startswith("/", host.end()) else "")


def _option(word: str) -> tuple[str, str]:
    """Decode one URL option. `+` is not decoded as a space, because values can be file names."""
    name, _, value = word.partition("=")
    return unquote(name), unquote(value)


def _is_number(text: str, most: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 10 and int(text) <= most
