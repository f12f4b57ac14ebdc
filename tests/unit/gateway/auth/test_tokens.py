"""Tokens from identity providers, and the key files that verify them."""

import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from local_system.gateway import SECRET
from trilogue.actors.protocol.errors import InvalidSettings
from trilogue.client import DEFAULT_LIMITS
from trilogue.gateway.auth.authentication import Members, TokenPolicy
from trilogue.gateway.responses import BadRequest

PRIVATE = {"RS256": rsa.generate_private_key(65537, 2048), "ES256": ec.generate_private_key(ec.SECP256R1())}


def pem_of(private: Any) -> str:
    return (
        private.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
    )


def jwk_of(algorithm: str, **more: str) -> dict[str, Any]:
    return jwt.get_algorithm_by_name(algorithm).to_jwk(PRIVATE[algorithm].public_key(), as_dict=True) | more


def token(algorithm: str = "HS256", kid: str = "", **claims: Any) -> str:
    usual = {"sub": "auth0|ann", "exp": time.time() + 600, "trilogue": {"read": [{"prefix": ""}]}}
    return jwt.encode(usual | claims, PRIVATE.get(algorithm, SECRET), algorithm, {"kid": kid} if kid else None)


def members_with(path: Path, content: str | bytes, **policy: Any) -> Members:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return Members([path], DEFAULT_LIMITS, TokenPolicy(**policy))


def accepts(members: Members, token: str) -> bool:
    try:
        return members.credentials_of({b"authorization": f"Bearer {token}".encode()}, time.time()).rights.name == "auth0|ann"
    except BadRequest as bad:
        if bad.response.status != 401:
            raise
        return False


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r\n\r\n"])
def test_key_files_are_read_in_common_encodings_and_line_endings(tmp_path: Path, encoding: str, newline: str) -> None:
    files = [("HS256", SECRET)]
    for name, private in PRIVATE.items():
        files += (name, pem_of(private)), (name, json.dumps({"keys": [jwk_of(name)]}, indent=1))
    for algorithm, text in files:
        members = members_with(tmp_path / "key", f"\n{text}\n\n".replace("\n", newline).encode(encoding))
        assert [name for name in ("HS256", *PRIVATE) if accepts(members, token(name))] == [algorithm]


def test_an_unusable_key_file_is_refused_instead_of_used_as_a_shared_secret(tmp_path: Path) -> None:
    formats = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    for content, why in (
        (PRIVATE["ES256"].private_bytes(*formats), "private key"),
        (json.dumps(jwk_of("ES256", d="AA")), "private key"),
        (pem_of(rsa.generate_private_key(65537, 1024)), "2048 bits"),
        (json.dumps({"keys": [jwk_of("RS256")]})[:-9], "not valid JSON"),
        (json.dumps({"keys": [jwk_of("RS256", use="enc"), jwk_of("RS256", alg="HS256"), {"kty": "new"}, 7]}), "has no key"),
        ("https://login.example/.well-known/jwks.json", "has no key"),
        ("<html><title>502 Bad Gateway</title></html>", "has no key"),
        (bytes(range(128, 192)), "not UTF-8 text"),
    ):
        with pytest.raises(InvalidSettings, match=why):
            members_with(tmp_path / "key", content)


def test_audience_and_issuer_must_match(tmp_path: Path) -> None:
    members = members_with(tmp_path / "key", pem_of(PRIVATE["ES256"]), audiences=["chat"], issuers=["https://a.example/"])
    good = {"aud": ["other", "chat"], "iss": "https://a.example/"}
    assert accepts(members, token("ES256", **good))
    for wrong in (good | {"aud": "ch"}, good | {"iss": "https://a"}, {"aud": "chat"}, {"iss": good["iss"]}):
        assert not accepts(members, token("ES256", **wrong))


def test_without_a_configured_audience_a_jwt_with_an_aud_claim_is_accepted_only_with_a_shared_secret(tmp_path: Path) -> None:
    assert accepts(members_with(tmp_path / "secret", SECRET), token(aud="chat"))
    assert not accepts(members_with(tmp_path / "public", pem_of(PRIVATE["ES256"])), token("ES256", aud="chat"))
    with pytest.raises(InvalidSettings, match="the issuer's key"):
        Members([], DEFAULT_LIMITS, TokenPolicy(["chat"]))


@pytest.mark.parametrize(("leeway_s", "wanted"), [(None, [1, 0, 0, 0]), (0, [0, 0, 0, 0]), (200, [1, 1, 1, 0])])
def test_jwt_time_checks_allow_the_configured_leeway(tmp_path: Path, leeway_s: float | None, wanted: list[int]) -> None:
    members, now_s = members_with(tmp_path / "key", SECRET, leeway_s=leeway_s), time.time()
    tokens = token(nbf=now_s + 50, iat=now_s + 50), token(nbf=now_s + 150), token(exp=now_s - 20), token(exp=now_s - 250)
    assert [accepts(members, one) for one in tokens] == wanted


def test_an_expiry_must_be_in_seconds(tmp_path: Path) -> None:
    members, soon_s = members_with(tmp_path / "key", SECRET), int(time.time()) + 60
    assert all(accepts(members, token(exp=expiry)) for expiry in (soon_s, soon_s + 0.5, 9_999_999_999, 253_402_300_799))
    for expiry in (soon_s * 10**3, soon_s * 1e3, str(soon_s * 10**3), soon_s * 10**6, soon_s * 10**9):
        assert not accepts(members, token(exp=expiry)), expiry


def test_keys_are_selected_by_key_id_from_a_reloaded_jwks(tmp_path: Path) -> None:
    path, old, new = tmp_path / "jwks.json", token("RS256", "old"), token("ES256", "new")
    members = members_with(path, json.dumps({"keys": [jwk_of("RS256", kid="old")]}))
    assert [accepts(members, one) for one in (old, new, token("RS256", "other"))] == [True, False, False]
    path.write_text(json.dumps({"keys": [jwk_of("RS256", kid="old"), jwk_of("ES256", kid="new")]}))
    assert [accepts(members, one) for one in (new, old)] == [True, True]
    for content, wanted in (
        ('{"keys": [', [False, False]),
        (page := "upstream connect error or disconnect/reset before headers", [False, False]),
        (json.dumps({"keys": [jwk_of("ES256", kid="new")]}), [False, True]),
        ("", [False, False]),
        (page, [False, False]),
        ('{"keys": []}', [False, False]),
    ):
        path.write_text(content)
        members.reload()
        assert [accepts(members, one) for one in (old, new)] == wanted
        assert not accepts(members, jwt.encode({"sub": "auth0|ann", "exp": time.time() + 60, "trilogue": {}}, page))


def test_a_signature_key_that_is_skipped_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    unknown = jwk_of("ES256", kid="new", alg="ESP256")
    entries = [jwk_of("RS256"), jwk_of("RS256", kid="for-encryption", use="enc"), unknown]
    assert accepts(members_with(tmp_path / "jwks", json.dumps({"keys": entries})), token("RS256"))
    members_with(tmp_path / "pem", pem_of(PRIVATE["RS256"]) + pem_of(rsa.generate_private_key(65537, 1024)))
    assert [message.partition(" in ")[0] for message in caplog.messages] == [
        "the gateway cannot use the key 'new' for 'ESP256'",
        "the gateway cannot use block 2",
    ]
    with pytest.raises(InvalidSettings, match="cannot use the key 'new' for 'ESP256'"):
        members_with(tmp_path / "jwks", json.dumps(unknown))


def test_a_token_of_another_algorithm_is_told_both_algorithms(tmp_path: Path) -> None:
    members = members_with(tmp_path / "key", secret := SECRET * 2)
    with pytest.raises(BadRequest) as refusal:
        members.credentials_of({b"authorization": f"Bearer {jwt.encode({}, secret, 'HS512')}".encode()}, 0)
    assert b"its algorithm is 'HS512', but this gateway's key is for HS256" in refusal.value.response.body
