"""Who asks, and how much it may. Rules:

1. A *member* proves its name and its `Rights` by a JWT, which the application's back end has signed. The key decides the
   algorithm, never the token. ``protocol.rights`` judges each request, as on every port.
2. A gateway without a key believes any name. So it serves only this machine, and no web page of another origin.
3. All tokens of one name share its limits, in each gateway. Too much is refused, with the time to wait.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from trilogue.actors.protocol.errors import InvalidSettings, UsageError
from trilogue.actors.protocol.ids import check_sender
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.actors.protocol.rights import Budget, Rights
from trilogue.actors.trust import check_rights
from trilogue.cluster.gateway.answers import RETRY_SOON, BadRequest

SECRET_BYTES_MIN: Final = 32
CLAIMS: Final = ("read", "write", "trim", "requests_per_s", "bytes_per_s", "connections_max")
"""What the claim "trilogue" may have."""
ALL: Final = ("*",)
_BEARER: Final = b"www-authenticate", b"Bearer"


def read_key(path: str | Path) -> tuple[Any, str]:
    """The key in a file, and its algorithm: a public key of Ed25519 as PEM, or a secret. Raises `InvalidSettings`."""
    try:
        text = Path(path).read_bytes().strip()
        key = load_pem_public_key(text) if b"-----" in text or text.startswith((b"ssh-", b"ecdsa-", b"{")) else text
    except OSError as error:
        raise InvalidSettings(f"the gateway's key file cannot be read: {error.strerror}") from None
    except (ValueError, UnsupportedAlgorithm):
        key = b""
    if isinstance(key, Ed25519PublicKey):
        return key, "EdDSA"
    if isinstance(key, bytes) and len(key) >= SECRET_BYTES_MIN and key.isascii():
        return key, "HS256"
    raise InvalidSettings(f"{path} has no key: give a secret (`openssl rand -hex 32`), or a public key of Ed25519 as PEM")


@dataclass(slots=True)
class Account:
    """A member's budget. `open` counts its requests that have not ended."""

    budget: Budget
    open: int = 0


class Members:
    """The members of one gateway."""

    def __init__(self, key_files: Sequence[str | Path], limits: Limits) -> None:
        self._keys, self._limits = [*map(read_key, key_files)], limits
        self.has_keys = bool(self._keys)
        self._accounts: dict[str, Account] = {}
        self._of_token = lru_cache(limits.http_tokens_kept_max)(self._verified)
        self._of_name = lru_cache(limits.http_tokens_kept_max)(_believed)

    def rights_of(self, headers: dict[bytes, bytes], unix_s: float) -> Rights:
        """The rights of whoever has sent these headers. Raises `BadRequest` or `UsageError`."""
        if not self.has_keys:
            return self._of_name(headers.get(b"trilogue-sender", b"anonymous"))
        rights = self._of_token(headers.get(b"authorization", b""))
        if unix_s >= rights.expires_s:
            raise BadRequest(401, "the token has expired: ask the application for a new one", _BEARER)
        if b"trilogue-sender" in headers and unquote_to_bytes(headers[b"trilogue-sender"]) != rights.name.encode():
            raise BadRequest(403, f"this token sends only as {rights.name}: leave Trilogue-Sender out")
        return rights

    def _verified(self, authorization: bytes) -> Rights:
        scheme, _, token = authorization.partition(b" ")
        if scheme.lower() != b"bearer":
            raise BadRequest(401, "there is no token: send `Authorization: Bearer TOKEN`", _BEARER)
        why = "it was not signed with this gateway's key"
        options: Any = {"require": ["exp", "sub", "trilogue"], "verify_exp": False, "verify_iat": False}
        for key, algorithm in self._keys:
            try:
                return self._rights_in(jwt.decode(token.strip(), key, [algorithm], options))
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                continue
            except (jwt.PyJWTError, UsageError, TypeError, ValueError, OverflowError, RecursionError) as error:
                why = str(error)
        raise BadRequest(401, f"the token is not valid: {why}; ask the application for a new one", _BEARER)

    def _rights_in(self, claims: dict[str, Any]) -> Rights:
        said, limits = claims["trilogue"], self._limits
        if not isinstance(said, dict) or said.keys() - CLAIMS:
            raise UsageError(f'its claim "trilogue" is an object with some of {", ".join(CLAIMS)}')
        usual = {"requests_per_s": limits.http_requests_per_s, "connections_max": limits.http_open_max, "bytes_per_s": MIB}
        fields: dict[str, Any] = usual | said
        return check_rights(Rights(claims["sub"], expires_s=int(claims["exp"]), **fields))

    def enter(self, rights: Rights, now_s: float) -> Account:
        """Count a request; the caller lowers `open` when it ends. Raises `BadRequest`."""
        account = self._accounts.get(rights.name)
        if account is None:
            account = self._accounts[rights.name] = Account(Budget(self._limits, self._limits.http_burst_ms))
        if account.open >= rights.connections_max:
            raise BadRequest(429, f"{rights.name} has {account.open} open requests and streams: close some", RETRY_SOON)
        if self.has_keys:
            if wait_s := math.ceil(account.budget.wait_s(now_s)):
                raise BadRequest(429, f"{rights.name} asks too much: wait {wait_s} s", (b"retry-after", b"%d" % wait_s))
            account.budget.spend(rights, now_s, requests=1)
        account.open += 1
        return account

    def tidy(self, now_s: float) -> None:
        """Forget the members that owe nothing."""
        self._accounts = {name: one for name, one in self._accounts.items() if one.open or one.budget.owed_s(now_s)}


def _believed(name: bytes) -> Rights:
    sender, endless = check_sender(unquote_to_bytes(name).decode(errors="replace")), 1 << 60
    return Rights(
        sender, ALL, ALL, ALL, connections_max=endless, requests_per_s=endless, bytes_per_s=endless, expires_s=endless
    )
