"""The key of a gateway that was given none, and the tokens of the system's owner, which that key signs.

The key is derived from the system's token. So all gateways of a system have it, on any machine and after a restart, no further
secret is stored, and retiring the system's token removes it.
"""

import hmac
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import jwt

from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.ids import RESERVED, check_sender
from trilogue.gateway.auth.access import MemberRights
from trilogue.gateway.auth.signing_keys import Key

OWNER: Final = "owner"
"""The default name in an owner's token, and the value of its claim "trilogue"."""
VALID_S: Final = 7 * 86_400
COMMAND: Final = "trilogue tokens http"


def owner_token(system_token: str, name: str = OWNER, valid_s: float = VALID_S) -> str:
    """Return a token with all rights, under the member's name `name`, for the system's gateways that have no key file.

    `system_token` is the text of `DATA/token`. The result expires after `valid_s` seconds (a week by default), or when the
    system's token is retired. Raises `Forbidden` for a token with rights, and `UsageError` for an invalid name.
    """
    trust = Trust(system_token)
    trust.need_all_rights("make tokens")
    return signed(_key_of(trust.tokens()[0]), name, int(time.time() + valid_s))


def signed(key: Key, name: str, expires_s: int) -> str:
    """Return an owner's token. Raises `UsageError` for an invalid name."""
    return jwt.encode({"sub": check_sender(name), "exp": expires_s, "trilogue": OWNER}, key.jwk)


def owner_rights(name: str, expires_s: int) -> MemberRights:
    """Return all rights that a member can have, without rate limits."""
    unlimited: dict[str, Any] = dict.fromkeys(("connections_max", "requests_per_s", "bytes_per_s"), 1 << 60)
    everything = ("*",)
    readable = (*everything, f"{RESERVED}commits/*")
    rights = MemberRights(name, readable, everything, everything, watch=True, expires_s=expires_s, **unlimited)
    return replace(rights, grant=everything, is_owner=True)


def _key_of(system_token: str) -> Key:
    return Key(hmac.digest(system_token.encode(), b"trilogue gateway key", "sha256").hex().encode(), "HS256")


class OwnKeys:
    """Like `KeyFiles`, for the key of the token that the gateway connects with. It is empty until the first `reload`.

    Older tokens do not count, because a client learns only of the retirement of the one that it uses.
    """

    def __init__(self, system_token: Callable[[], str]) -> None:
        self._system_token = system_token
        self.keys: list[Key] = []

    def reload(self) -> bool:
        before, self.keys = self.keys, [_key_of(token)] if (token := self._system_token()) else []
        return self.keys != before


def sign_in_link(url: str, system_token: str) -> str:
    """Return a link that signs the owner in at a gateway. A browser sends its token, in the fragment, to no server's log."""
    for everywhere, here in (("//0.0.0.0:", "//127.0.0.1:"), ("//[::]:", "//[::1]:")):
        url = url.replace(everywhere, here)
    return f"{url}/#token={owner_token(system_token)}"
