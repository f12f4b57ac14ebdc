"""The system's token stays the same token when an editor saves its file differently."""

from trilogue.cli import main as cli


def test_creating_a_new_token_does_not_overwrite_the_systems_token(tmp_path, capsys):
    (token := tmp_path / "token").write_text("secret\r\n", "utf-8-sig")
    assert cli.run(["tokens", "new", "ann", "--watch", "--data", str(tmp_path), "--to", str(token)]) == 2
    assert "holds the token" in capsys.readouterr().err
    assert token.read_text("utf-8-sig") == "secret\n"
