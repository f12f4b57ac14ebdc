"""`trilogue certs`: a minimal certificate authority (CA) for users who have none.

    DIR/authority/      ca.crt and ca.key: keep these private
    DIR/system/         for `trilogue up --tls`, on each machine
    DIR/clients/NAME/   for a client of a system that is started with --mutual

A renewal reuses the key, so only the certificate file changes. No process can therefore read a certificate and a key that do
not match.
"""

import os
import re
import secrets
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from trilogue.actors.net.tls import AUTHORITY, CERTIFICATE, FILES, KEY, NAME, file_mark, read_pem
from trilogue.actors.protocol.errors import DirectoryUnusable, UsageError
from trilogue.cluster import file_owners, terminal
from trilogue.cluster.config.certificates import Key, draft_of, named, pem_of
from trilogue.cluster.files import make_directory, write_whole

AUTHORITY_DAYS: Final = 3_650


def issue(directory: Path, client: str | None = None, days: int = 365, authority_days: int = AUTHORITY_DAYS) -> Path:
    """Issue or renew the certificate of the system or of a client, and return its directory. Create the CA if there is none.

    Raises `UsageError` or `DirectoryUnusable`.
    """
    if client is not None and not re.fullmatch(r"\w[\w.-]{0,63}", client, re.ASCII):
        raise UsageError(f"--client {client!r}: use at most 64 letters, digits, '-', '.' and '_'")
    own = _directory_of(directory, client)
    if not (directory / "authority" / AUTHORITY).exists() or not (own / KEY).exists():
        file_owners.refuse_root(directory, "authority")
    if own.exists() and not (own / KEY).exists():
        file_owners.refuse_root(own, KEY)
    try:
        authority, signer = _authority(directory / "authority", authority_days)
        key = _key(own / KEY)
    except (OSError, ValueError, TypeError) as error:
        raise DirectoryUnusable(f"{directory} cannot be used ({error}): restore its files, or name a new directory") from None
    if (left := (authority.not_valid_after_utc - datetime.now(UTC)).days) < days - 1:
        ends = f"{authority.not_valid_after_utc:%Y-%m-%d}"
        text = f"the authority {'expires' if left >= 0 else 'has expired'} on {ends}, and this certificate with it"
        terminal.warn(f"{text}: replace the authority")
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if client is None:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
    draft = draft_of(named(client or NAME), key, authority.subject, signer, _from_now(days))
    draft = draft.add_extension(x509.ExtendedKeyUsage(uses), False)
    if client is None:
        draft = draft.add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), False)
    trusted = read_pem(own / AUTHORITY) if (own / AUTHORITY).exists() else b""
    if (pem := authority.public_bytes(Encoding.PEM)) not in trusted:
        write_whole(own / AUTHORITY, pem + trusted, keeps_owner=True)
    write_whole(own / CERTIFICATE, draft.sign(signer, SHA256()).public_bytes(Encoding.PEM), keeps_owner=True)
    return own


def issue_and_compare(directory: Path, client: str | None, days: int) -> tuple[Path, list[str]]:
    """Like `issue`, but also return the files that a renewal has changed. The first issue has no such files."""
    own = _directory_of(directory, client)
    is_renewal = os.path.exists(own / CERTIFICATE)
    marks = {name: file_mark(str(own / name)) for name in FILES}
    issue(directory, client, days)
    return own, [name for name in FILES if is_renewal and file_mark(str(own / name)) != marks[name]]


def _directory_of(directory: Path, client: str | None) -> Path:
    return directory / "clients" / client if client is not None else directory / "system"


def _authority(directory: Path, days: int) -> tuple[x509.Certificate, Key]:
    if (directory / AUTHORITY).exists() and not (directory / "ca.key").exists():
        raise ValueError("the authority's ca.key is missing")
    key = _key(directory / "ca.key")
    if not (directory / AUTHORITY).exists():
        name = named(f"trilogue authority {secrets.token_hex(4)}")
        certificate = draft_of(name, key, name, key, _from_now(days)).sign(key, SHA256())
        write_whole(directory / AUTHORITY, certificate.public_bytes(Encoding.PEM))
    return x509.load_pem_x509_certificate(read_pem(directory / AUTHORITY)), key


def _key(path: Path) -> Key:
    if not path.exists():
        make_directory(path.parent)
        write_whole(path, pem_of(ec.generate_private_key(ec.SECP256R1())))
    key = load_pem_private_key(read_pem(path), None)
    if not isinstance(key, Key):
        raise ValueError(f"{path} was not made by this command")
    return key


def _from_now(days: int) -> tuple[datetime, datetime]:
    """Return a certificate's period. It is backdated, because other machines' clocks may be behind."""
    now = datetime.now(UTC)
    return now - timedelta(days=1), now + timedelta(days=days)
