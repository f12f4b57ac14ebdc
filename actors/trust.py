"""Tokens: how a process proves that it belongs, and whom it believes. Rules:

1. A token file has one token on each line, the newest first. All are valid: so tokens are exchanged without a stop.
2. A token with rights is ``trl1.GRANT.SECRET``. The grant is its `Rights`, as JSON in base64. The secret is the grant's HMAC
   under the system's token (the idea of macaroons). So actors keep no list of tokens, and nobody can change a grant.
3. Such a token ends when it expires, or when the system's token that has made it is retired.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import Forbidden, NotAuthorized, UsageError
from trilogue.actors.protocol.ids import check_sender
from trilogue.actors.protocol.limits import GRANT_BYTES_MAX, TOKENS_MAX
from trilogue.actors.protocol.rights import NEEDS_ALL, Rights
from trilogue.actors.text_files import read_text

PREFIX: Final = "trl1."
PATTERNS: Final = ("read", "write", "trim", "senders")
BOUNDS: Final = ("connections_max", "subscriptions_max", "requests_per_s", "bytes_per_s")


@dataclass(slots=True)
class Trust:
    """The tokens of a process, and its directory of certificates (``tls``; empty: no TLS).

    `token` follows `token_file` as long as that can be read. An acceptor that is `mutual` wants a certificate from its peers.
    """

    token: str = field(repr=False)
    token_file: str = ""
    tls: str = ""
    mutual: bool = False

    @classmethod
    def of(cls, trust: Trust | str) -> Trust:
        """A text stands for these tokens, without TLS."""
        return cls(trust) if isinstance(trust, str) else trust

    def tokens(self) -> list[str]:
        """The tokens that are valid now, the newest first."""
        if self.token_file:
            with contextlib.suppress(NotAuthorized):
                self.token = read_token(self.token_file)
        # A byte order mark remains where a program has read the file itself, or where two files were concatenated.
        return [*filter(None, map(str.strip, self.token.replace("\ufeff", "").splitlines()))][:TOKENS_MAX]

    @property
    def rights(self) -> Rights | None:
        """The rights that its newest token claims; None: all. Raises `NotAuthorized` if they cannot be read."""
        return rights_in(split_token(self.tokens()[0])[0]) if PREFIX in self.token else None

    def need_all_rights(self, what: str) -> None:
        """Raise `Forbidden` unless this is the system's own token: before work that the actors would refuse half-way."""
        if (rights := self.rights) is not None:
            raise Forbidden(f"the token of {rights.name} may not {what}: {NEEDS_ALL}")


def read_token(path: str | Path) -> str:
    """The text of a token file. Raises `NotAuthorized`."""
    try:
        text, why = read_text(path).strip(), "it is empty"
    except (OSError, ValueError) as error:
        text, why = "", getattr(error, "strerror", "it is no text")
    if not text:
        name = "that was named" if PREFIX in str(path) else path  # somebody has given the token in the place of its file
        raise NotAuthorized(f"the token file {name} cannot be read: {why}; use the one that `trilogue up` wrote")
    return text


def new_token(system_token: str, rights: Rights) -> str:
    """A token with these rights, made from the text of the system's token file. The system need not run, and is not told.

    Raises `UsageError` for rights that make no sense, and `Forbidden` if `system_token` has rights itself.
    """
    trust = Trust(system_token)
    trust.need_all_rights("make tokens")
    rights = check_rights(rights)
    said = {one.name: value for one in fields(rights) if (value := getattr(rights, one.name)) != one.default}
    grant = base64.urlsafe_b64encode(json.dumps(said, separators=(",", ":")).encode()).decode().rstrip("=")
    if len(grant) > GRANT_BYTES_MAX:
        raise UsageError(f"these rights take {len(grant)} bytes, {GRANT_BYTES_MAX} at most: use patterns, such as room-*")
    return f"{PREFIX}{grant}.{secret_of(trust.tokens()[0], grant)}"


def split_token(token: str) -> tuple[str, str]:
    """A token's grant and its secret. The system's own token has no grant."""
    grant, _, secret = token.removeprefix(PREFIX).partition(".")
    return (grant, secret) if token.startswith(PREFIX) else ("", token)


def secret_of(system_token: str, grant: str) -> str:
    """The secret that belongs to a grant."""
    return hmac.digest(system_token.encode(), b"trilogue grant " + grant.encode(), "sha256").hex() if grant else system_token


@lru_cache(maxsize=256)
def rights_in(grant: str) -> Rights | None:
    """The rights of a grant; None for none. Raises `NotAuthorized`, also for an unknown field: it may forbid something."""
    try:
        return check_rights(Rights(**json.loads(base64.urlsafe_b64decode(grant + "==")))) if grant else None
    except (ValueError, TypeError, RecursionError, UsageError):
        raise NotAuthorized("the token is damaged, or of a newer trilogue: copy it again, or ask for a new one") from None


def check_rights(rights: Rights) -> Rights:
    """The rights, with tuples of patterns. Raises `UsageError` if they make no sense."""
    check_sender(rights.name)
    for name in PATTERNS:
        patterns = getattr(rights, name)
        if not isinstance(patterns, list | tuple) or not all(type(one) is str and one for one in patterns):
            raise UsageError(f'{name}={patterns!r}: give a list of patterns, such as ["room-*"]')
    for name in (*BOUNDS, "expires_s"):
        value, least = getattr(rights, name), int(name in BOUNDS)
        if type(value) is not int or not least <= value < 1 << 62:
            raise UsageError(f"{name}={value!r}: give a whole number, {least} or more")
    if type(rights.watch) is not bool:
        raise UsageError(f"watch={rights.watch!r}: give True or False")
    return replace(rights, read=(*rights.read,), write=(*rights.write,), trim=(*rights.trim,), senders=(*rights.senders,))
