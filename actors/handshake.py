"""The first messages of every connection: each side proves that it knows the token, and both agree on a version.

Rules:

1. The token never travels: a proof is an HMAC over both sides' nonces and the role of the side that proves.
2. The acceptor sends its proof last: so a connector without the token learns nothing.
3. Any other message than the expected one ends the connection.
4. Each side names the newest version that it speaks, and both use the lower one. A side that does not speak that one any more
   ends the connection, and says which side is to be upgraded. These messages are the same in all versions.

    acceptor    [b"TRLG", newest, nonce]                  the challenge
    connector   [b"TRLG", newest, nonce, proof]           the answer
    acceptor    [0, proof, info]  or  [1, text]           the verdict
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from typing import Any, Final

from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.vocabulary import Say

VERSION: Final = 3
"""The newest version of what processes say to each other (``protocol.vocabulary``) that this program speaks."""
OLDEST: Final = 2
"""The oldest one that it still speaks: the one before."""
NONCE_BYTES: Final = 32


class Handshake:
    """One side of one handshake. The acceptor's side has `info` for the connector, which finds it in `peer_info`. Afterwards
    `version` is the one that both sides speak.
    """

    def __init__(self, token: str, info: dict[str, Any] | None, oldest: int = OLDEST, newest: int = VERSION) -> None:
        self.peer_info: dict[str, Any] = {}
        self.version = newest
        self._oldest = oldest
        self.accepting = info is not None
        self._token = token.encode()
        self._info = info
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._peer_nonce = b""

    def challenge(self) -> list[Any]:
        """The acceptor's first message."""
        return [b"TRLG", self.version, self._nonce]

    def take(self, message: list[Any], send: Callable[[list[Any]], None], peer: str) -> bool:
        """Handle the next message of `peer`, and send the answer. True: the peer knows the token.

        Raises `ProtocolError`, `NotAuthorized` (also if there is no common version), or `Unavailable` when the peer does not
        take this connection.
        """
        if self.accepting:
            self._on_answer(message, send, peer)
            return True
        if self._peer_nonce:
            self._on_verdict(message, peer)
            return True
        self._on_challenge(message, send, peer)
        return False

    def _on_challenge(self, message: list[Any], send: Callable[[list[Any]], None], peer: str) -> None:
        """The connecting side: prove that we know the token."""
        match message:
            case [b"TRLG", int(newest), bytes(nonce)] if len(nonce) == NONCE_BYTES:
                if newest < self._oldest:
                    raise NotAuthorized(self._too_old(peer, newest))
                self._peer_nonce = nonce
                send([b"TRLG", self.version, self._nonce, self._proof(b"connector", nonce, self._nonce)])
                self.version = min(newest, self.version)
            case [Say.GOODBYE, str(text)]:
                raise _not_taken(peer, text)
            case _:
                raise ProtocolError("the peer's first frame is not a trilogue challenge")

    def _on_answer(self, message: list[Any], send: Callable[[list[Any]], None], peer: str) -> None:
        """The accepting side: check the proof, and send our own."""
        match message:
            case [b"TRLG", int(newest), bytes(nonce), bytes(proof)] if len(nonce) == NONCE_BYTES:
                if not hmac.compare_digest(proof, self._proof(b"connector", self._nonce, nonce)):
                    send([1, "the token is wrong: use the token file that `trilogue up` wrote"])
                    raise ProtocolError("a connection with a wrong token")
                if newest < self._oldest:
                    text = self._too_old(peer, newest)
                    send([1, text])
                    raise ProtocolError(text)
                self.version = min(newest, self.version)
                send([0, self._proof(b"acceptor", self._nonce, nonce), self._info])
            case [Say.GOODBYE, str(text)]:
                raise _not_taken(peer, text)
            case _:
                raise ProtocolError("the answer to the challenge has an unknown shape")

    def _on_verdict(self, message: list[Any], peer: str) -> None:
        match message:
            case [0, bytes(proof), dict(info)]:
                if not hmac.compare_digest(proof, self._proof(b"acceptor", self._peer_nonce, self._nonce)):
                    raise ProtocolError("the acceptor does not know the token: it is another system")
                self.peer_info = info
            case [1, str(text)]:
                raise NotAuthorized(text)
            case [Say.GOODBYE, str(text)]:
                raise _not_taken(peer, text)
            case _:
                raise ProtocolError("the verdict has an unknown shape")

    def _too_old(self, peer: str, newest: int) -> str:
        """The same text for both sides."""
        host = peer.rpartition(":")[0] or peer
        need = f"it speaks version {newest}, and {self._oldest} is needed"
        return f"the trilogue on {host} is too old for the one that it talks to ({need}): upgrade it there"

    def _proof(self, role: bytes, acceptor_nonce: bytes, connector_nonce: bytes) -> bytes:
        return hmac.digest(self._token, b"trilogue 1 " + role + acceptor_nonce + connector_nonce, "sha256")


def _not_taken(peer: str, text: str) -> Unavailable:
    return Unavailable(f"{peer} does not take this connection: {text}")
