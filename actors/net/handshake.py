"""The handshake that opens every connection: each side proves that it knows the token, and both agree on a version.

- The token is never transmitted. A proof is an HMAC over both nonces, the role of the proving side, and the `binding` of TLS
  without certificates (``tls``).
- The acceptor sends its proof last, so a connector without the token learns nothing.
- Any unexpected message closes the connection.
- Each side sends its newest supported version, and both use the lower one. A side that no longer supports that version closes
  the connection and reports which side to upgrade. The handshake's messages are the same in all versions.
- If the connector's token has restricted rights, the connector also sends those rights, as a *grant* (``tokens``). The acceptor
  parses the grant only if the proof is valid.
- If the token later expires or is retired, the acceptor resends its challenge. The connector must then prove that it has a
  valid token with the same rights. The acceptor sends no verdict this time.

    acceptor    [b"TRLG", newest, nonce]                  challenge
    connector   [b"TRLG", newest, nonce, proof, grant?]   response
    acceptor    [0, proof, info]  or  [1, text]           verdict
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable, Sequence
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.tls import HOW
from trilogue.actors.net.tokens import Trust, rights_in, secret_of, split_token
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable, VersionMismatch
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.runtime.clocks import wall_us

VERSION: Final = 17
OLDEST: Final = 17
NONCE_BYTES: Final = 32
TLS_ONLY: Final = "this port speaks only TLS"
WRONG_TOKEN: Final = "the token is wrong, or was retired: use the token file that `trilogue up` wrote, or ask for a new token"
TOO_OLD: Final = "is too old for the one that it talks to"
"""A connector of any version recognizes a mismatch by this text in the rejection, so the text must not change."""
_CLIENT_IS_OLDER: Final = " (the client is the older side)"
_SERVER_IS_OLDER: Final = " (the server is the older side)"
type Send = Callable[[list[Any]], None]


class Handshake:
    """One side of a handshake. The acceptor passes `info`, which the connector receives as `peer_info`.

    Afterwards, `version` is the negotiated version, and the acceptor knows the connector's `rights` (None if unrestricted). A
    connector authenticates with `token`, which defaults to its newest token.
    """

    def __init__(
        self, trust: Trust | str, info: dict[str, Any] | None, oldest: int = OLDEST, newest: int = VERSION, token: str = ""
    ) -> None:
        self.peer_info: dict[str, Any] = {}
        self.version = newest
        self.rights: Rights | None = None
        self.accepting = info is not None
        self.binding = b""
        self._oldest = oldest
        self._trust = Trust.of(trust)
        self._info = info
        self._token = token  # on the accepting side, the system token that the peer's token was derived from
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._peer_nonce = b""

    def challenge(self) -> list[Any]:
        return [b"TRLG", self.version, self._nonce]

    def take(self, message: list[Any], send: Send, peer: str, refusal_reason: Callable[[], str] = str) -> bool:
        """Handle the next message from `peer` and send the response. Return True once the peer is authenticated.

        An acceptor rejects even an authenticated peer if `refusal_reason()` returns a non-empty reason. Raises
        `ProtocolError`, `NotAuthorized`, `VersionMismatch` (on the connector), or `Unavailable` if a side rejects the other.
        """
        match message:
            case [wire.Goodbye.__struct_config__.tag, text] if text == TLS_ONLY:
                raise NotAuthorized(f"{peer} speaks only TLS: name the directory with its authority's ca.crt ({HOW})")
            case [wire.Goodbye.__struct_config__.tag, str(text)]:
                raise Unavailable(f"{peer} refused the connection: {text}")
        if self.accepting:
            self._on_answer(message, send, peer, refusal_reason)
            return True
        if self._peer_nonce:
            self._on_verdict(message)
            return True
        self._on_challenge(message, send, peer)
        return False

    def has_ended(self, tokens: Sequence[str]) -> bool:
        """Return whether the peer's token has expired or was not issued by any of the system `tokens`. Accepting side only."""
        return self._token not in tokens or _has_expired(self.rights)

    def reauthenticate(self, message: list[Any], send: Send, peer: str) -> None:
        """Handle a reauthentication message. Raises `NotAuthorized` or `ProtocolError`."""
        if not self.accepting:
            self._token = ""
            self._on_challenge(message, send, peer)
            return
        token, rights, _ = self._proved(message)
        if rights != self.rights:
            raise NotAuthorized("the new token has different rights: connect again")
        self._token = token
        self.rights = rights

    def _on_challenge(self, message: list[Any], send: Send, peer: str) -> None:
        match message:
            case [b"TRLG", int(newest), bytes(nonce)] if len(nonce) == NONCE_BYTES and self._peer_nonce in (b"", nonce):
                self._token = self._token or next(iter(self._trust.tokens()), "")
                grant, secret = split_token(self._token)
                if newest < self._oldest:
                    raise VersionMismatch(self._too_old(peer, newest))
                self._peer_nonce = nonce
                proof = self._proof(secret, b"connector", nonce, self._nonce)
                send([b"TRLG", self.version, self._nonce, proof, *filter(None, [grant])])
                self.version = min(newest, self.version)
            case _:
                raise ProtocolError("the peer's first frame is not a trilogue challenge")

    def _on_answer(self, message: list[Any], send: Send, peer: str, refusal_reason: Callable[[], str]) -> None:
        try:
            self._token, self.rights, own_proof = self._proved(message)
            _, newest, *_ = message
            if newest < self._oldest:
                raise VersionMismatch(self._too_old(peer, newest))
        except NotAuthorized as error:
            send([1, str(error)])
            raise ProtocolError("a connection with a wrong token" if str(error) == WRONG_TOKEN else str(error)) from None
        if reason := refusal_reason():
            raise ProtocolError(reason)
        self.version = min(newest, self.version)
        send([0, own_proof, self._info])

    def _proved(self, answer: list[Any]) -> tuple[str, Rights | None, bytes]:
        """Verify a response to the challenge. Return the matching system token, the peer's rights and this side's proof."""
        match answer if len(answer) != 4 else [*answer, ""]:
            case [b"TRLG", int(), bytes(nonce), bytes(proof), str(grant)] if len(nonce) == NONCE_BYTES:
                for token in self._trust.tokens():
                    secret = secret_of(token, grant)
                    if hmac.compare_digest(proof, self._proof(secret, b"connector", self._nonce, nonce)):
                        if (rights := rights_in(grant)) is not None and _has_expired(rights):
                            raise NotAuthorized(f"the token of {rights.name} has expired: ask for a new one")
                        return token, rights, self._proof(secret, b"acceptor", self._nonce, nonce)
                raise NotAuthorized(WRONG_TOKEN)
        raise ProtocolError("the response to the challenge has an unknown shape")

    def _on_verdict(self, message: list[Any]) -> None:
        match message:
            case [0, bytes(proof), dict(info)]:
                _, secret = split_token(self._token)
                if not hmac.compare_digest(proof, self._proof(secret, b"acceptor", self._peer_nonce, self._nonce)):
                    raise ProtocolError("the acceptor does not know the token: it is another system")
                self.peer_info = info
            case [1, str(text)] if TOO_OLD in text:
                raise VersionMismatch(text if text.endswith(_CLIENT_IS_OLDER) else text + _CLIENT_IS_OLDER)
            case [1, str(text)]:
                raise NotAuthorized(text)
            case _:
                raise ProtocolError("the handshake result has an unknown shape")

    def _too_old(self, peer: str, newest: int) -> str:
        """Say whether the `peer` that needs an upgrade is the client or the server, because both may be on one host."""
        host = peer.rpartition(":")[0] or peer
        need = f"it speaks version {newest}, and {self._oldest} is needed"
        side = _CLIENT_IS_OLDER if self.accepting else _SERVER_IS_OLDER
        return f"the trilogue on {host} {TOO_OLD} ({need}): upgrade it there{side}"

    def _proof(self, secret: str, role: bytes, acceptor_nonce: bytes, connector_nonce: bytes) -> bytes:
        return hmac.digest(secret.encode(), b"trilogue 1 " + role + acceptor_nonce + connector_nonce + self.binding, "sha256")


def _has_expired(rights: Rights | None) -> bool:
    return rights is not None and 0 < rights.expires_s <= wall_us() // 1_000_000


class Authentication:
    """The progress of one connection's handshake. `on_timeout` is called if the peer does not prove a token in time."""

    __slots__ = ("_deadline", "_loop", "_on_timeout", "_timeout_s", "done", "handshake")

    def __init__(self, handshake: Handshake, timeout_ms: int, on_timeout: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.handshake = handshake
        self.done: asyncio.Future[None] = self._loop.create_future()  # the outcome of the first handshake
        self._timeout_s = timeout_ms / 1000
        self._on_timeout = on_timeout
        self._deadline = self._loop.call_later(self._timeout_s, on_timeout)

    def succeed(self) -> None:
        self._deadline.cancel()
        if not self.done.done():  # It is done after the first handshake, or if the waiter has cancelled it.
            self.done.set_result(None)

    def fail(self, error: Exception) -> None:
        """Stop waiting for the peer, and pass `error` to the task that awaits the first handshake."""
        self._deadline.cancel()
        if not self.done.done():
            self.done.set_exception(error)
            self.done.exception()  # Mark the exception as retrieved, since the acceptor never awaits it.

    def restart_if_ended(self, tokens: list[str]) -> bool:
        """Return whether the peer must get a new challenge, and set its deadline if so. `tokens` are the system tokens."""
        if not self._deadline.cancelled() or not self.handshake.has_ended(tokens):
            return False
        self._deadline = self._loop.call_later(self._timeout_s, self._on_timeout)
        return True
