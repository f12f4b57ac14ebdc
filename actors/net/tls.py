"""TLS 1.3 for one connection, using OpenSSL with memory buffers.

A certificate directory has the layout of a Kubernetes secret: `ca.crt` (the trusted authorities), plus `tls.crt` and `tls.key`,
which a client needs only for mutual TLS.

- The actors' certificate contains no host address, because addresses change. It is issued for the name `trilogue`, unless a
  file called `name` gives another name.
- Each new connection uses the current files. If the current files are unusable, the last valid certificates stay in use.
- An acceptor first sends a fixed plaintext *preamble*, so that either side can report a mismatch in TLS settings. Neither side
  ever falls back to plaintext.
- Without a directory, the acceptor shows a certificate that its process has made, and that no authority vouches for. The token
  does: both proofs of the ``handshake`` cover the certificate's hash (`binding`), as in RFC 5929. A relay in the middle
  must show another certificate, so the proofs fail. Nobody checks such a certificate's name or dates.
"""

import contextlib
import errno
import hashlib
import logging
import os
import ssl
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, TrilogueError
from trilogue.actors.text_files import TextFileError, read_text

logger = logging.getLogger(__name__)

AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
NAME_FILE = "name"
FILES = AUTHORITY, CERTIFICATE, KEY, NAME_FILE
NAME: Final = "trilogue"
RECORD_BYTES: Final = 16_384
HOW: Final = "TRILOGUE_TLS_DIR, or tls="

_contexts: dict[tuple[str, bool, bool], tuple[list[object], tuple[ssl.SSLContext, str]]] = {}


class Tls:
    """One side of a TLS connection, which sends through `write`. Raises `NotAuthorized` if a `directory` has unusable files."""

    def __init__(
        self, directory: str, write: Callable[[bytes], object], preamble: bytes = b"", *, accepts: bool, mutual: bool = False
    ) -> None:
        if directory:
            context, name = _context(directory, accepts, mutual)
        else:
            context, name = own_certificate()[0] if accepts else _unverifying_context(), NAME
        self._directory = directory
        self._actors_name = name
        self._write = write
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, accepts, None if accepts else name)
        self._awaited = b"" if accepts else preamble
        self._early: list[bytes] | None = []  # data queued until the TLS handshake completes
        self._has_failed = False
        self._error: ssl.SSLError | None = None  # raised in `prepare`, reported by `take`
        if accepts:
            write(preamble)
        else:
            self.take(b"")

    def send(self, data: bytes) -> None:
        if self._early is not None:
            self._early.append(data)
        elif not self._has_failed:
            self._ssl.write(data)
            self._write(self._out.read())

    @property
    def is_handshaking(self) -> bool:
        return self._early is not None

    @property
    def binding(self) -> bytes:
        """After the handshake: what the proofs of the token must cover. Empty with a directory."""
        if self._directory:
            return b""
        certificate = own_certificate()[1] if self._ssl.server_side else self._ssl.getpeercert(binary_form=True)
        return hashlib.sha256(certificate or b"").digest()

    @cached_property
    def client_certificate(self) -> tuple[int, str] | None:
        """After the handshake: the Unix time at which the peer's certificate expires, and its name. None for an actor."""
        fields: Any = self._ssl.getpeercert()
        if not fields or ("DNS", self._actors_name) in fields.get("subjectAltName", ()):
            return None
        names = (value for part in fields["subject"] for key, value in part if key == "commonName")
        return int(ssl.cert_time_to_seconds(fields["notAfter"])), next(names, "without a name")

    def prepare(self, data: bytes) -> None:
        """Process handshake bytes on the accepting side, in any thread. The caller must then call `take(b"")`."""
        self._in.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._error = error.with_traceback(None)

    def take(self, data: bytes | memoryview) -> bytes:
        """Return the plaintext of all complete TLS records received so far. Raises `NotAuthorized` or `ProtocolError`."""
        if awaited := self._awaited:
            if data[: len(awaited)] != awaited[: len(data)]:
                raise NotAuthorized(f"the system uses no certificates: name none here ({HOW}), or start it with --tls DIR")
            self._awaited = awaited[len(data) :]
            data = data[len(awaited) :]
        self._in.write(data)
        parts: list[bytes] = []
        try:
            if self._error is not None:
                raise self._error
            if self._early is not None:
                self._ssl.do_handshake()
                early = self._early
                self._early = None
                for one in early:
                    self.send(one)
            while self._in.pending:
                parts.append(self._ssl.read(RECORD_BYTES))
                if not parts[-1]:
                    raise ssl.SSLZeroReturnError
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._has_failed = True
            self._error = None
            raise self._explained(error) from None
        finally:
            if self._out.pending:  # this includes any alert that reports the error to the peer
                self._write(self._out.read())
        return b"".join(parts)

    def _explained(self, error: ssl.SSLError) -> TrilogueError:
        own = Path(self._directory)
        reason = str(getattr(error, "reason", "closed")).lower().replace("_", " ")
        if not self._directory:
            return ProtocolError(f"TLS has failed: {reason}")
        if isinstance(error, ssl.SSLCertVerificationError):
            what = f"{own / AUTHORITY} does not vouch for the other side's certificate ({error.verify_message})"
            return NotAuthorized(f"{what}: use the system's own authority, and renew what has expired")
        if "certificate required" in reason:
            return NotAuthorized(f"the system wants a certificate, and {own} has none: `trilogue certs DIR --client NAME`")
        if "alert" in reason and any(word in reason for word in ("certificate", "unknown ca", "decrypt error")):
            what = f"the other side refuses the certificate {own / CERTIFICATE} ({reason.partition('alert ')[2]})"
            return NotAuthorized(f"{what}: use a valid certificate issued by the system's authority")
        return ProtocolError(f"TLS has failed: {reason}")


def check_actors_files(directory: str, mutual: bool) -> None:
    _load(Path(directory), True, mutual)
    there, back = list[bytes](), list[bytes]()
    acceptor = Tls(directory, back.append, accepts=True, mutual=mutual)
    connector = Tls(directory, there.append, accepts=False)
    while there or back:
        if there:
            acceptor.take(there.pop(0))
        else:
            connector.take(back.pop(0))


@cache
def own_certificate() -> tuple[ssl.SSLContext, bytes]:
    """Return this process's context for accepting, and its certificate as DER. The key is never stored."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, NAME)])
    always = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *always).sign(key, SHA256())
    context = _new_context(accepts=True)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate.public_bytes(Encoding.PEM)
    # The key gets a file of its own, because on macOS all readers of a descriptor's path share one position.
    with _unnamed_file(pem) as chain, _unnamed_file(pem) as secret:
        context.load_cert_chain(chain, secret)
    return context, certificate.public_bytes(Encoding.DER)


@cache
def _unverifying_context() -> ssl.SSLContext:
    """OpenSSL still checks that the acceptor has the key of the certificate that it shows."""
    context = _new_context(accepts=False)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _new_context(*, accepts: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.hostname_checks_common_name = False
    if accepts:
        context.num_tickets = 0
    return context


def _context(directory: str, accepts: bool, mutual: bool) -> tuple[ssl.SSLContext, str]:
    """Return the SSL context for the current certificate files, and the name that the actors' certificate must have."""
    key = (directory, accepts, mutual)
    marks = [file_mark(os.path.join(directory, name)) for name in FILES]
    loaded_marks, loaded = _contexts.get(key, (None, None))
    if loaded is None or loaded_marks != marks:
        try:
            loaded = _load(Path(directory), accepts, mutual)
        except NotAuthorized as error:
            if loaded is None:
                raise
            logger.warning("the former certificates stay in use: %s", error)
        _contexts[key] = marks, loaded
    return loaded


def file_mark(path: str) -> object:
    """Return a value that changes whenever the file does."""
    try:
        found = os.stat(path)
    except OSError, ValueError:
        return None
    return found.st_ino, found.st_ctime_ns, found.st_size


def _load(directory: Path, accepts: bool, mutual: bool) -> tuple[ssl.SSLContext, str]:
    context = _new_context(accepts=accepts)
    if accepts:
        context.verify_mode = ssl.CERT_REQUIRED if mutual else ssl.CERT_NONE
    has_own = accepts or os.path.exists(directory / CERTIFICATE)
    try:
        with for_openssl(directory / AUTHORITY) as authority:
            context.load_verify_locations(authority)
        if has_own:
            with for_openssl(directory / CERTIFICATE) as certificate, for_openssl(directory / KEY) as key:
                context.load_cert_chain(certificate, key, password="")  # never prompt for a password
        name = read_text(directory / NAME_FILE).strip() if (directory / NAME_FILE).exists() else NAME
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), accepts, None if accepts else name)  # raises if `name` is invalid
    except (OSError, ValueError) as error:
        raise NotAuthorized(f"the certificates in {directory} cannot be used {_cause(error, has_own)}") from None
    return context, name


def _cause(error: OSError | ValueError, has_own: bool) -> str:
    """Return why `_load` has failed, and the remedy. `has_own` is whether this side shows a certificate."""
    if getattr(error, "reason", None) == "KEY_VALUES_MISMATCH":
        return f"({CERTIFICATE} was issued for another {KEY}): copy both files from the directory where it was issued"
    cause = str(getattr(error, "strerror", None) or error)
    if file := getattr(error, "filename", None):
        cause = f"{Path(file).name}: {cause}"
    needs = f"{AUTHORITY}, {CERTIFICATE} and {KEY}" if has_own else AUTHORITY
    return f"({cause}): it needs {needs}, as `trilogue certs` makes them"


def read_pem(path: str | os.PathLike[str]) -> bytes:
    """Return a PEM file as UTF-8, without byte order marks, indentation or blank lines. Raises `OSError`."""
    try:
        lines = map(str.strip, read_text(path).replace("\ufeff", "").split("\n"))
    except TextFileError as error:
        if error.errno != errno.EILSEQ or b"-\0-\0" in (data := Path(path).read_bytes()):  # The error explains UTF-16.
            raise
        return data  # PEM allows any bytes between its blocks, so leave validation to the parser.
    return "".join(f"{line}\n" for line in lines if line).encode()


@contextlib.contextmanager
def for_openssl(path: Path) -> Iterator[Path]:
    """Yield a file with the cleaned contents (`read_pem`), because the `ssl` module loads keys only from files."""
    if (pem := read_pem(path)) == path.read_bytes():
        yield path
        return
    with _unnamed_file(pem) as copy:
        yield copy


@contextlib.contextmanager
def _unnamed_file(pem: bytes) -> Iterator[Path]:
    """Yield a path to a temporary file without a name. On Linux, it stays in memory."""
    with open(os.memfd_create("pem"), "w+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile() as copy:
        copy.write(pem)
        copy.flush()
        copy.seek(0)
        yield Path(f"/dev/fd/{copy.fileno()}")
