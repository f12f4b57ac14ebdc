"""A private Ray finds a token at its start, so that it need not create one and log that."""

import os

import pytest

from trilogue.cluster.on_ray.head import _provide_token


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})


def test_a_private_token_file_is_created_once(tmp_path):
    _provide_token()
    [file] = (tmp_path / ".ray").iterdir()
    token = file.read_text()
    assert (file.name, file.stat().st_mode & 0o777, len(token)) == ("auth_token", 0o600, 64)
    _provide_token()
    assert file.read_text() == token
    assert "RAY_AUTH_TOKEN" not in os.environ


@pytest.mark.parametrize("home", ["", "relative", "{}/missing"])
def test_without_a_home_the_token_is_in_the_environment(tmp_path, monkeypatch, home):
    monkeypatch.chdir(tmp_path)
    os.environ["HOME"] = home.format(tmp_path)
    _provide_token()
    assert len(os.environ["RAY_AUTH_TOKEN"]) == 64
    assert [*tmp_path.iterdir()] == []
