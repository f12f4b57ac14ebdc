"""The tokens that a process uses to authenticate itself and its peers.

- A token file has one token per line, newest first. All are valid, so tokens can be rotated without downtime.
- A token with rights is ``trl1.GRANT.SECRET``. The grant is its `Rights` as base64 JSON. The secret is the grant's HMAC under
  the system token (as in macaroons). Actors therefore need no list of issued tokens, and a grant cannot be altered.
- A token with rights is valid until it expires, or until the system token that issued it is retired.
"""

import base64
import contextlib
import glob
import hmac
import json
from collections.abc import Collection
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, Self

from trilogue.actors.protocol.caller_warnings import warn_caller
from trilogue.actors.protocol.errors import Forbidden, NotAuthorized, UsageError
from trilogue.actors.protocol.ids import check_sender, plain_text
from trilogue.actors.protocol.limits import GRANT_BYTES_MAX, TOKENS_MAX
from trilogue.actors.protocol.rights import NEEDS_ALL, Rights
from trilogue.actors.text_files import read_text

PREFIX: Final = "trl1."
PATTERNS: Final = ("read", "write", "trim", "senders")
BOUNDS: Final = ("connections_max", "subscriptions_max", "requests_per_s", "bytes_per_s")


class Prefix(str):
    """In a list of rights: all names that begin with this text. `Prefix("")` is every name that is not internal."""

    __slots__ = ()

    def __new__(cls, text: str = "") -> Self:
        return super().__new__(cls, plain_text(text))


@dataclass(slots=True)
class Trust:
    """A process's tokens and its certificate directory (`tls`), which may be empty.

    `token` is reloaded from `token_file` whenever that is readable. With `mutual`, an acceptor requires client certificates.
    With `encrypts`, every connection beyond loopback has TLS, also without a directory. Without it, a connector follows the
    acceptor.
    """

    token: str = field(repr=False)
    token_file: str = ""
    tls: str = ""
    mutual: bool = False
    encrypts: bool = False

    @classmethod
    def of(cls, trust: Trust | str) -> Trust:
        return cls(trust) if isinstance(trust, str) else trust

    def tokens(self) -> list[str]:
        if self.token_file:
            with contextlib.suppress(NotAuthorized):
                self.token = read_token(self.token_file)
        # Strip byte order marks, which remain if the caller read the token file itself or concatenated two files.
        return [*filter(None, map(str.strip, self.token.replace("\ufeff", "").splitlines()))][:TOKENS_MAX]

    @property
    def rights(self) -> Rights | None:
        """The rights claimed by the newest token, or None if unrestricted. Raises `NotAuthorized` if they cannot be parsed."""
        if PREFIX not in self.token:
            return None
        grant, _ = split_token(self.tokens()[0])
        return rights_in(grant)

    def need_all_rights(self, what: str) -> None:
        """Raise `Forbidden` unless this is the system token. Call it first, so that a long operation is not refused halfway."""
        if (rights := self.rights) is not None:
            raise Forbidden(f"the token of {rights.name} may not {what}: {NEEDS_ALL}")


def read_token(path: str | Path) -> str:
    try:
        text = read_text(path).strip()
        why = "it is empty"
    except (OSError, ValueError) as error:
        text = ""
        why = getattr(error, "strerror", "it is not text")
    if not text:
        name = "that was named" if PREFIX in str(path) else path  # do not print a token that was passed as a path
        raise NotAuthorized(f"the token file {name} cannot be read: {why}; use the one that `trilogue up` wrote")
    return text


def new_token(system_token: str, rights: Rights) -> str:
    """Issue a token with these rights. `system_token` is the text of the token file. The system is not contacted.

    Each string in the rights is one exact name, whatever its characters, unless it is a `Prefix`. Raises `UsageError` for
    invalid rights, and `Forbidden` if `system_token` is itself a token with rights.
    """
    rights = check_rights(rights)
    patterns: dict[str, Any] = {verb: patterns_of(getattr(rights, verb), verb) for verb in PATTERNS}
    return token_with_patterns(system_token, replace(rights, **patterns))


def patterns_of(names: Collection[str], parameter: str) -> list[str]:
    """Apply `pattern_of` to an argument of a public call, and warn if a name looks like a pattern."""
    if any("*" in one and not isinstance(one, Prefix) for one in names):
        warn_caller(f'in {parameter}=, a `*` is part of a name: for all names that begin alike, give Prefix("…")', UserWarning)
    return [*map(pattern_of, names)]


def pattern_of(name: str) -> str:
    """Return the glob that matches exactly this name, or the names with this `Prefix`."""
    return glob.escape(name) + "*" * isinstance(name, Prefix)


def token_with_patterns(system_token: str, rights: Rights) -> str:
    """Like `new_token`, for rights whose strings are globs, as they are inside a token."""
    trust = Trust(system_token)
    trust.need_all_rights("make tokens")
    rights = check_rights(rights)
    values = {one.name: value for one in fields(rights) if (value := getattr(rights, one.name)) != one.default}
    grant = base64.urlsafe_b64encode(json.dumps(values, separators=(",", ":")).encode()).decode().rstrip("=")
    if len(grant) > GRANT_BYTES_MAX:
        raise UsageError(f"the rights encode to {len(grant)} bytes, {GRANT_BYTES_MAX} at most: use prefixes")
    return f"{PREFIX}{grant}.{secret_of(trust.tokens()[0], grant)}"


def split_token(token: str) -> tuple[str, str]:
    """Split a token into its grant (the encoded rights) and its secret. The system token has an empty grant."""
    grant, _, secret = token.removeprefix(PREFIX).partition(".")
    return (grant, secret) if token.startswith(PREFIX) else ("", token)


def secret_of(system_token: str, grant: str) -> str:
    """Return the secret of the token with these encoded rights (`grant`), or the system token itself if `grant` is empty."""
    return hmac.digest(system_token.encode(), b"trilogue grant " + grant.encode(), "sha256").hex() if grant else system_token


@lru_cache(maxsize=256)
def rights_in(grant: str) -> Rights | None:
    """Return None for an empty `grant`. Raises `NotAuthorized`, also for an unknown field, which might restrict access."""
    try:
        return check_rights(Rights(**json.loads(base64.urlsafe_b64decode(grant + "==")))) if grant else None
    except ValueError, TypeError, RecursionError, UsageError:
        raise NotAuthorized("the token is damaged, or is from a newer trilogue: copy it again, or ask for a new one") from None


def check_rights[SomeRights: Rights](rights: SomeRights) -> SomeRights:
    """Validate the rights and return them with their patterns as tuples. Raises `UsageError` if they are invalid."""
    plain: dict[str, Any] = {"name": check_sender(rights.name)}
    for name in PATTERNS:
        patterns = getattr(rights, name)
        if not isinstance(patterns, list | tuple) or not all(
            isinstance(one, str) and (one or isinstance(one, Prefix)) for one in patterns
        ):
            raise UsageError(f'{name}={patterns!r}: give a list of names and prefixes, such as ["hall", Prefix("room-")]')
        plain[name] = tuple(one if isinstance(one, Prefix) else plain_text(one) for one in patterns)
    for name in (*BOUNDS, "expires_s"):
        value = getattr(rights, name)
        least = int(name in BOUNDS)
        if type(value) is not int or not least <= value < 1 << 62:
            raise UsageError(f"{name}={value!r}: give a whole number, {least} or more")
    if type(rights.watch) is not bool:
        raise UsageError(f"watch={rights.watch!r}: give True or False")
    return replace(rights, **plain)
