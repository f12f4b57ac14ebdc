"""Finds the certificates and tokens that an actor depends on, or that its peers use, and that expire soon."""

import os
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.tls import AUTHORITY, CERTIFICATE, file_mark, read_pem
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.status import ExpiringCredential

CERTIFICATE_NOTICE_DAYS: Final = 14
TOKEN_NOTICE_DAYS: Final = 7
REPORTED_MAX: Final = 5
"""For each sort of credential."""


def expiring_credentials(tls: str, connections: Iterable[Connection]) -> list[ExpiringCredential]:
    """Return the credentials that expire first. `tls` is the actor's directory of certificates, or empty."""
    now_s = wall_us() / 1e6
    own = [*_own_ends(tls, tuple(file_mark(os.path.join(tls, name)) for name in (CERTIFICATE, AUTHORITY)))] if tls else []
    ends: dict[str, set[tuple[int, str]]] = {what: {(end_s, "")} for what, end_s in own}
    for connection in connections:
        if (rights := connection.rights) is not None and rights.expires_s:
            ends.setdefault("token", set()).add((rights.expires_s, rights.name))
        if (certificate := connection.client_certificate) is not None:
            ends.setdefault("client certificate", set()).add(certificate)
    return [one for what, some in ends.items() for one in _due(what, some, now_s)]


def _due(what: str, ends: Iterable[tuple[int, str]], now_s: float) -> Iterator[ExpiringCredential]:
    notice_s = 86_400 * (TOKEN_NOTICE_DAYS if what == "token" else CERTIFICATE_NOTICE_DAYS)
    for end_s, name in sorted(one for one in ends if one[0] < now_s + notice_s)[:REPORTED_MAX]:
        yield ExpiringCredential(what=what, name=name, end_s=end_s)


@lru_cache(maxsize=8)
def _own_ends(tls: str, _marks: object) -> list[tuple[str, int]]:
    """Return when the certificate and its authority expire. The marks make the cache follow the files."""
    from cryptography import x509

    try:
        chain = x509.load_pem_x509_certificates(read_pem(os.path.join(tls, CERTIFICATE)))
        trusted = x509.load_pem_x509_certificates(read_pem(os.path.join(tls, AUTHORITY)))
    except OSError, ValueError:  # `doctor` reports unreadable files.
        return []
    ends = [("certificate", min(one.not_valid_after_utc for one in chain))]
    if issuers := [one.not_valid_after_utc for one in trusted if one.subject == chain[-1].issuer]:
        ends.append(("authority", max(issuers)))
    return [(what, int(end.timestamp())) for what, end in ends]
