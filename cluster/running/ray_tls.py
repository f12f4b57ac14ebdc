"""Encrypts the traffic of a Ray that `trilogue node` runs, with certificates that derive from Ray's token.

The token yields the authority's key. So each machine that has the token can issue its own certificate, for its own addresses,
and nothing else has to be copied or renewed. Ray uses these files for mutual TLS on all of its gRPC connections, which also
carry objects and the packages of runtime environments. Its dashboard and agents use plain HTTP instead (``on_ray.node``).

    ~/.ray/tls-HOSTNAME/ca.crt, tls.crt, tls.key
    ~/.ray/tls-HOSTNAME/env      Ray's variables, for a shell

The directory has the machine's name, because machines may share a home.
"""

import hashlib
import ipaddress
import os
import shlex
import socket
import ssl
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from enum import Enum, auto
from pathlib import Path
from typing import Final

import psutil
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.tls import AUTHORITY, CERTIFICATE, KEY
from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.certificates import draft_of, named, pem_of
from trilogue.cluster.files import make_directory, write_whole

SWITCH: Final = "RAY_USE_TLS"
"""If the user has set this variable, trilogue leaves Ray's TLS alone."""
FILES: Final = {"RAY_TLS_CA_CERT": AUTHORITY, "RAY_TLS_SERVER_CERT": CERTIFICATE, "RAY_TLS_SERVER_KEY": KEY}
VALID: Final = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
"""A certificate is valid as long as the token, whatever a machine's clock shows."""
SECRET_BYTES: Final = 31  # Any such number is below the order of the curve.


class TlsRefusal(Enum):
    OTHER_TOKEN = auto()
    NO_TLS = auto()

    def __str__(self) -> str:
        if self is TlsRefusal.OTHER_TOKEN:
            return (
                "Ray's head refuses this machine's token: copy ~/.ray/auth_token from the head's machine. If the head has "
                f"certificates of your own, set {SWITCH} and their variables here too"
            )
        return (
            "Ray's head does not encrypt its traffic: upgrade trilogue on all machines, and restart `trilogue node`. If the "
            f"head has {SWITCH}=0, set that here too"
        )


def ray_token() -> str:
    """Return the token that Ray would use. Raises `LaunchError`.

    No token is created automatically: after the loss of a disk, that would lock the other nodes out.
    """
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or Path.home() / ".ray" / "auth_token")
    token = os.environ.get("RAY_AUTH_TOKEN") or (path.read_text(errors="replace") if os.access(path, os.R_OK) else "")
    if not token.strip():
        raise LaunchError(
            f"Ray's token is missing, or this user cannot read it: run `ray get-auth-token --generate` on one machine, and "
            f"copy it to {path} on the others"
        )
    return token.strip()


def _directory() -> Path:
    return Path.home() / ".ray" / f"tls-{socket.gethostname()}"


def tls_variables() -> dict[str, str]:
    return {SWITCH: "1", **{variable: str(_directory() / name) for variable, name in FILES.items()}}


def has_certificate() -> bool:
    return (_directory() / "env").exists()


def issue_certificate(more_hosts: Iterable[str] = ()) -> None:
    """Write this machine's files, for its present addresses and `more_hosts`. Raises `LaunchError` or `DirectoryUnusable`.

    The keys depend only on the token, so a process may read the files while another one replaces them.
    """
    # Anyone who connects gets a certificate, so guessing a weak token from it must be slow.
    secret = hashlib.scrypt(ray_token().encode(), salt=b"trilogue ray tls", n=1 << 14, r=8, p=1, dklen=2 * SECRET_BYTES)
    halves = secret[:SECRET_BYTES], secret[SECRET_BYTES:]
    signer, key = (ec.derive_private_key(1 + int.from_bytes(half), ec.SECP256R1()) for half in halves)
    issuer = named("trilogue ray authority")
    interfaces = (one for some in psutil.net_if_addrs().values() for one in some)
    hosts = {one.address.partition("%")[0] for one in interfaces if one.family in (socket.AF_INET, socket.AF_INET6)}
    names = x509.SubjectAlternativeName(map(_name_of, sorted({*hosts, *more_hosts, "localhost"})))
    own = draft_of(named("trilogue ray node"), key, issuer, signer, VALID).add_extension(names, False)
    files = {
        AUTHORITY: draft_of(issuer, signer, issuer, signer, VALID).sign(signer, SHA256()).public_bytes(Encoding.PEM),
        CERTIFICATE: own.sign(signer, SHA256()).public_bytes(Encoding.PEM),
        KEY: pem_of(key),
        "env": os.fsencode("".join(f"export {name}={shlex.quote(value)}\n" for name, value in tls_variables().items())),
    }
    make_directory(_directory())
    for name, content in files.items():
        write_whole(_directory() / name, content)


def _name_of(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def refusal_by(head: str, variables: Mapping[str, str]) -> TlsRefusal | None:
    """Try TLS with the head, because Ray would retry for minutes and not name the cause. A silent head refuses nothing."""
    authority, certificate, key = (variables[name] for name in FILES)
    context = ssl.create_default_context(cafile=authority)
    context.load_cert_chain(certificate, key)
    context.set_alpn_protocols(["h2"])
    context.check_hostname = False
    try:
        with socket.create_connection(split_address(head), DEFAULT_LIMITS.ray_connect_ms / 1000) as connection:
            context.wrap_socket(connection).close()
    except ssl.SSLCertVerificationError:
        return TlsRefusal.OTHER_TOKEN
    except OSError as error:
        return TlsRefusal.NO_TLS if getattr(error, "reason", "") == "WRONG_VERSION_NUMBER" else None
    return None
