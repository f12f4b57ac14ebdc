"""Every file that a person may edit is read the same way, whatever its encoding and line endings."""

import asyncio

import pytest

from trilogue.actors.net.tls import check_actors_files
from trilogue.actors.net.tokens import Trust, read_token
from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.cli.operations.certs import issue
from trilogue.client.connection.discovery import find
from trilogue.cluster.config.settings import open_data, redis_credentials, settings_of
from trilogue.cluster.files import RayRun, RunFile, read_record, read_run_file

WAYS = {
    "utf-8 with BOM": lambda text: text.encode("utf-8-sig"),
    "two BOMs": lambda text: f"\ufeff{text}".encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "blank lines and indentation": lambda text: f"\n{text}".replace("\n", " \n\n  ").encode(),
    "no final newline": lambda text: text.rstrip().encode(),
}


@pytest.fixture(params=WAYS)
def resave(request):
    def save(*paths):
        for path in paths:
            path.write_bytes(WAYS[request.param](path.read_text()))

    return save


def test_a_token_file_is_read_in_any_common_text_encoding(tmp_path, resave):
    (tmp_path / "token").write_text("new\nold\n")
    resave(tmp_path / "token")
    assert Trust(read_token(tmp_path / "token")).tokens() == ["new", "old"]


def test_byte_order_marks_in_a_token_string_are_ignored():
    assert Trust("\ufeffnew\r\n\ufeffold\r\n").tokens() == ["new", "old"]


def test_the_redis_password_file_is_read_in_any_common_text_encoding(tmp_path, resave, monkeypatch):
    (tmp_path / "password").write_text("pass wörd\n")
    resave(tmp_path / "password")
    monkeypatch.setenv("TRILOGUE_REDIS_PASSWORD_FILE", str(tmp_path / "password"))
    assert redis_credentials().password == "pass wörd"


def test_the_cluster_record_and_the_token_are_read_in_any_common_text_encoding(tmp_path, resave):
    before = open_data(settings_of(data=tmp_path))
    resave(tmp_path / "cluster.json", tmp_path / "token")
    assert open_data(settings_of(data=tmp_path)) == before


def test_a_syntax_error_in_the_cluster_record_is_reported_with_its_line_number(tmp_path):
    (tmp_path / "cluster.json").write_text('{\n"format": 6\n"copies": 3}')
    with pytest.raises(DirectoryUnusable, match="line 3"):
        read_record(tmp_path)


def test_commands_and_clients_read_the_run_file_in_any_common_text_encoding(tmp_path, resave, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("TRILOGUE_TOKEN_FILE", raising=False)
    (tmp_path / "token").write_text("secret\n")
    run = RunFile("id", str(tmp_path), str(tmp_path / "token"), "up", RayRun(""), actors={"store-1": "127.0.0.1:1"})
    run.write(path := tmp_path / "trilogue" / "run.json")
    resave(path)
    assert read_run_file(path) == run
    assert asyncio.run(find("127.0.0.1:1", None)).token == "secret"


def test_tls_files_work_and_renew_in_any_common_text_encoding(tmp_path, resave):
    system = issue(tmp_path)
    (system / "name").write_text("trilogue\n")
    resave(*system.iterdir(), *(tmp_path / "authority").iterdir())
    check_actors_files(str(system), mutual=True)
    authorities = (system / "ca.crt").read_bytes()
    check_actors_files(str(issue(tmp_path)), mutual=True)
    assert (system / "ca.crt").read_bytes() == authorities


def test_a_certificate_may_have_a_comment_in_another_encoding(tmp_path):
    authority = issue(tmp_path) / "ca.crt"
    authority.write_bytes(b"# Z\xfcrich\n" + authority.read_bytes())
    check_actors_files(str(authority.parent), mutual=True)
