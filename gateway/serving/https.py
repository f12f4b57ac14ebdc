"""TLS for the gateway's own server. Rules:

1. New connections use the current certificate files. If those are unusable, the last usable certificate stays in use.
2. The server sees a connection from the moment it is accepted, so that its limits and deadlines cover the handshake too.
"""

import asyncio
import logging
import ssl
from asyncio.sslproto import SSLProtocol
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Protocol

from cryptography import x509

from trilogue.actors.net.tls import file_mark, for_openssl, read_pem
from trilogue.actors.protocol.errors import InvalidSettings

logger = logging.getLogger(__name__)

READ_BYTES: Final = 32_768
"""The size of each connection's read buffer. asyncio's 256 KiB would take 5 GB for the most connections that are allowed."""


class Certificate:
    """The SSL `context` of a PEM certificate chain and its key, by default in the same file. Raises `InvalidSettings`."""

    def __init__(self, chain: str, key: str = "") -> None:
        self._files = Path(chain), Path(key or chain)
        self._marks = [file_mark(str(file)) for file in self._files]
        self.context = _load(*self._files)

    def refresh(self) -> None:
        if (marks := [file_mark(str(file)) for file in self._files]) != self._marks:
            self._marks = marks
            try:
                self.context = _load(*self._files)
            except InvalidSettings as error:
                logger.warning("the former certificate stays in use: %s", error)


def _load(chain: Path, key: Path) -> ssl.SSLContext:
    pem = _read(chain)
    try:
        leaf, *_ = x509.load_pem_x509_certificates(pem)
    except ValueError:
        raise InvalidSettings(f"{chain} has no valid certificate: give a PEM file with BEGIN CERTIFICATE") from None
    if b"PRIVATE KEY-----" not in _read(key):
        raise InvalidSettings(f"{key} has no private key: give the certificate's key as a PEM file with BEGIN PRIVATE KEY")

    def no_password() -> bytes:
        raise InvalidSettings(f"the key in {key} is encrypted: remove its password with `openssl pkey`")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    try:
        with for_openssl(chain) as chain_file, for_openssl(key) as key_file:
            context.load_cert_chain(chain_file, key_file, no_password)
    except OSError as error:
        reason = getattr(error, "reason", None) or "a file is damaged"
        if reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise InvalidSettings(f"the key in {key} does not belong to the first certificate in {chain}") from None
        raise InvalidSettings(f"{chain} and {key} cannot be used: {reason.lower().replace('_', ' ')}") from None
    if not leaf.not_valid_before_utc <= datetime.now(UTC) <= leaf.not_valid_after_utc:
        period = f"from {leaf.not_valid_before_utc:%F %R} to {leaf.not_valid_after_utc:%F %R} UTC"
        logger.warning("clients will refuse the certificate in %s, which has expired or is not valid yet (%s)", chain, period)
    return context


def _read(file: Path) -> bytes:
    try:
        return read_pem(file)
    except OSError as error:
        raise InvalidSettings(f"{file} cannot be read: {error.strerror}") from None


class Handshaking(Protocol):
    """What an HTTP connection learns from its `TlsLayer`, apart from the events of an asyncio protocol."""

    def accepted(self, socket_transport: asyncio.Transport) -> None: ...
    def refuse(self, status: int, detail: str) -> None: ...
    def forget(self) -> None: ...


class TlsLayer(SSLProtocol):
    """asyncio's TLS protocol between a socket and an HTTP connection."""

    max_size = READ_BYTES

    def __init__(self, connection: Handshaking, context: ssl.SSLContext) -> None:
        protocol: Any = connection
        waiter: Any = None
        super().__init__(asyncio.get_running_loop(), protocol, context, waiter, server_side=True)
        self._connection = connection
        self._has_data = False

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._connection.accepted(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._connection.forget()
        super().connection_lost(exc)

    def buffer_updated(self, nbytes: int) -> None:
        is_first, self._has_data = not self._has_data, True
        if is_first and bytes(self.get_buffer(1)[:1]).isalpha():
            self._connection.refuse(400, "this port serves HTTPS: use https://")
        else:
            super().buffer_updated(nbytes)
