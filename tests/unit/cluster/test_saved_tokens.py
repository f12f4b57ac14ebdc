"""The system's token stays the same token when an editor saves its file differently."""

import hmac

from trilogue.actors.net.handshake import NONCE_BYTES, Handshake
from trilogue.cli import main as cli


def test_token_with_a_byte_order_mark_from_an_older_peer_is_accepted():
    acceptor, nonce = Handshake("token", {}), bytes(NONCE_BYTES)
    *_, challenge = acceptor.challenge()
    proof = hmac.digest(b"\xef\xbb\xbftoken", b"trilogue 1 connector" + challenge + nonce, "sha256")
    assert acceptor.take([b"TRLG", 5, nonce, proof], lambda _: None, "127.0.0.1:1")


def test_creating_a_new_token_does_not_overwrite_the_systems_token(tmp_path, capsys):
    (token := tmp_path / "token").write_text("secret\r\n", "utf-16")
    assert cli.run(["tokens", "new", "ann", "--watch", "--data", str(tmp_path), "--to", str(token)]) == 2
    assert "holds the token" in capsys.readouterr().err
    assert token.read_text("utf-16") == "secret\n"
