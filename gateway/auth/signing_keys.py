"""Reads the keys with which a gateway verifies tokens: shared secrets, public keys and certificates as PEM, and JWKS.

The key determines the algorithm. A token's header only selects among the keys, by `kid`.
"""

import contextlib
import json
import logging
import os
import re
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from trilogue.actors.protocol.errors import InvalidSettings
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.text_files import TextFileError, decode_text

logger = logging.getLogger(__name__)

SECRET_BYTES_MIN: Final = 32
RSA_BITS_MIN: Final = 2048
KEY_FILE_BYTES_MAX: Final = MIB
SKIPPED_NAMED_MAX: Final = 10
_CURVES: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
_RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----([^-]*)-----END \1-----")
_ADVICE: Final = (
    f"give a secret (`openssl rand -hex 32`), a JWKS, or a public key as PEM (RSA with at least {RSA_BITS_MIN} bits, "
    "P-256, P-384, P-521 or Ed25519)"
)


class Key(NamedTuple):
    """A verification key. A key without a `kid` is tried for every token."""

    value: Any
    algorithm: str
    kid: str | None = None

    @property
    def is_secret(self) -> bool:
        return isinstance(self.value, bytes)

    @property
    def jwk(self) -> jwt.PyJWK:
        return jwt.PyJWK(jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.value, as_dict=True), self.algorithm)


def read_key(path: str | Path, *, allow_empty_jwks: bool = False) -> list[Key]:
    """Return the usable keys in a file. Raises `InvalidSettings` if there are none. Errors never show the file's content."""
    try:
        with open(path, "rb") as file:
            data = file.read(KEY_FILE_BYTES_MAX + 1)
        if len(data) > KEY_FILE_BYTES_MAX:
            raise InvalidSettings(f"{path} is larger than {KEY_FILE_BYTES_MAX:,} bytes, so it is not a key file: {_ADVICE}")
        text = decode_text(data, str(path)).strip()
    except TextFileError:
        raise InvalidSettings(f"{path} has no key, because it is not UTF-8 text: {_ADVICE}") from None
    except OSError as error:
        raise InvalidSettings(f"the gateway's key file {path} cannot be read: {error.strerror}") from None
    if "PRIVATE KEY-----" in text:
        raise InvalidSettings(f"{path} has a private key: give its public key (`openssl pkey -pubout`)")
    skipped: list[str] = []
    if is_jwks := text.startswith(("{", '[{"', "[\n")):
        keys = _keys_in_json(text, path, skipped)
    elif "-----" in text:
        blocks = [_keys_in_pem(*block.groups()) for block in _PEM_BLOCK.finditer(text)]
        skipped += (f"block {number}" for number, found in enumerate(blocks, 1) if not found)
        keys = [key for found in blocks for key in found]
    else:
        keys = _secrets(text, data)
    unusable = f"the gateway cannot use {', '.join(skipped[:SKIPPED_NAMED_MAX])}"
    if not keys and not (is_jwks and allow_empty_jwks):
        raise InvalidSettings(f"{path} has no key{f' ({unusable})' if skipped else ''}: {_ADVICE}")
    if skipped:
        logger.warning("%s in %s, and refuses the tokens that are signed with it", unusable, path)
    return keys


def _secrets(text: str, data: bytes) -> list[Key]:
    # Never treat public text, such as an SSH key or a URL, as a shared secret: anybody could sign tokens with it.
    if len(text) < SECRET_BYTES_MIN or not text.isascii() or text.startswith(("ssh-", "ecdsa-", "http://", "https://", "<")):
        return []
    secrets = {text.encode()}
    # Also accept the raw bytes as the secret. An issuer may read this file in binary mode, which keeps any CRLF line ends.
    if data.isascii() and b"\0" not in data:
        secrets.add(data.strip())
    return [Key(secret, "HS256") for secret in sorted(secrets)]


def _keys_in_pem(label: str, content: str) -> list[Key]:
    pem = "\n".join([f"-----BEGIN {label}-----", *content.split(), f"-----END {label}-----"]).encode()
    try:
        return _usable(load_pem_x509_certificate(pem).public_key() if label == "CERTIFICATE" else load_pem_public_key(pem))
    except ValueError, UnsupportedAlgorithm:
        return []


def _keys_in_json(text: str, path: str | Path, skipped: list[str]) -> list[Key]:
    """Return the signature keys of a JWKS or a single JWK. Unusable ones are only named in `skipped`, as RFC 7517 requires."""
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        raise InvalidSettings(f"{path} has no key: it starts like a JWKS, but is not valid JSON") from None
    entries = [document] if isinstance(document, dict) and "kty" in document else document
    if isinstance(entries, dict):
        entries = entries.get("keys")
    if not isinstance(entries, list):
        raise InvalidSettings(f'{path} has no key: a JWKS is an object with the array "keys"')
    keys: list[Key] = []
    for number, entry in enumerate(entries, 1):
        if isinstance(entry, dict) and "d" in entry:
            raise InvalidSettings(f"{path} has a private key: give the public JWKS of the token issuer")
        usable: list[Key] = []
        with contextlib.suppress(jwt.PyJWTError, ValueError, TypeError, KeyError, AttributeError):
            if entry.get("use", "sig") != "sig" or "verify" not in entry.get("key_ops", ["verify"]):
                continue
            usable = _usable(jwt.PyJWK(entry).key, entry.get("alg"), entry.get("kid"))
        if not usable and isinstance(entry, dict):
            skipped.append(f"the key {entry.get('kid', number)!r:.80} for {entry.get('alg', entry.get('kty'))!r:.20}")
        keys += usable
    return keys


def _usable(value: object, algorithm: str | None = None, kid: str | None = None) -> list[Key]:
    """Return a list with one `Key`. Return [] if the key is weak, unsupported or meant for another algorithm."""
    algorithms: Sequence[str] = ()
    if isinstance(value, Ed25519PublicKey):
        algorithms = ("EdDSA",)
    elif isinstance(value, EllipticCurvePublicKey) and value.curve.name in _CURVES:
        algorithms = (_CURVES[value.curve.name],)
    elif isinstance(value, RSAPublicKey) and value.key_size >= RSA_BITS_MIN:
        algorithms = _RSA_ALGORITHMS
    return [Key(value, one, kid) for one in algorithms if algorithm in (None, one)][:1]


class KeyFiles:
    """The current keys of several key files. The constructor raises the same errors as `read_key`."""

    def __init__(self, paths: Sequence[str | Path]) -> None:
        self._versions = {path: _version_of(path) for path in paths}
        self._keys = {path: read_key(path) for path in self._versions}
        self._public = {path for path, keys in self._keys.items() if not any(key.is_secret for key in keys)}
        self._unusable: set[str | Path] = set()

    @property
    def keys(self) -> list[Key]:
        return [key for keys in self._keys.values() for key in keys]

    def reload(self) -> bool:
        """Reread the files that have changed, and return whether the keys have. A missing or unusable file has no keys."""
        before = self.keys
        for path, known in self._versions.items():
            # An unusable file is tried again, because the cause may be a passing one, such as a lack of file descriptors.
            if known != () and ((version := _version_of(path)) != known or path in self._unusable):
                self._versions[path] = version
                try:
                    self._keys[path] = self._read_again(path)
                    self._unusable.discard(path)
                except InvalidSettings as error:
                    self._keys[path] = []
                    self._unusable.add(path)
                    if version != known:
                        logger.warning("the tokens of a key file are refused from now on: %s", error)
        return self.keys != before

    def _read_again(self, path: str | Path) -> list[Key]:
        keys = read_key(path, allow_empty_jwks=True)
        if not any(key.is_secret for key in keys):
            self._public.add(path)
        elif path in self._public:
            # A failed download may have saved a public error page, which must not become the shared secret.
            raise InvalidSettings(f"{path} had public keys, and now has other text")
        return keys


def _version_of(path: str | Path) -> tuple[int, ...] | None:
    """Return a value that changes whenever the file does.

    The value is None for a missing file. It is always () for a pipe, so that a pipe is read only once.
    """
    try:
        found = os.stat(path)
    except OSError:
        return None
    return (found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns) if stat.S_ISREG(found.st_mode) else ()
