"""The link that signs the owner in, and the addresses on which a gateway may serve plain HTTP."""

import contextlib
import os
import re
import socket
import stat
from pathlib import Path
from urllib.request import url2pathname

import pytest

from trilogue.cli.operations.gateway_launcher import parse_gateway_options, sign_in_lines
from trilogue.client import UsageError

LINK = re.compile(r"http://127\.0\.0\.1:4437/#token=eyJ")


def line_for(output):
    with output, contextlib.redirect_stdout(output):
        [line] = sign_in_lines("http://0.0.0.0:4437", parse_gateway_options("4437", None, None), "the token")
    return line


def log_file(path, mode):
    path.touch()
    path.chmod(mode)
    return path.open("w")


def test_a_pipe_and_a_private_file_get_the_token(tmp_path):
    reader, writer = os.pipe()
    assert all(LINK.search(line_for(output)) for output in (open(writer, "w"), log_file(tmp_path / "log", 0o600)))  # noqa: SIM115
    os.close(reader)


def test_the_log_of_a_container_gets_only_the_command_for_a_token(monkeypatch):
    reader, writer = os.pipe()
    monkeypatch.setattr("trilogue.cli.operations.gateway_launcher.FIRST_PROCESS_OUTPUT", f"/proc/self/fd/{writer}")
    assert line_for(open(writer, "w")).endswith("/#token=$(trilogue tokens http)")  # noqa: SIM115
    os.close(reader)


def test_a_shared_log_gets_only_the_way_to_a_private_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with socket.socket(socket.AF_UNIX) as journal:
        for output in (log_file(tmp_path / "log", 0o640), open(journal.fileno(), "w", closefd=False)):  # noqa: SIM115
            line = line_for(output)
            page = Path(url2pathname(line.partition("file://")[2]))
            assert ("eyJ" in line, bool(LINK.search(page.read_text())), stat.S_IMODE(page.stat().st_mode)) == (
                False,
                True,
                0o600,
            )


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.7"])
def test_plain_http_beyond_loopback_must_be_asked_for(host):
    with pytest.raises(UsageError, match="--certificate off"):
        parse_gateway_options(f"{host}:4437", None, None)
    assert parse_gateway_options(f"{host}:4437", None, None, certificate=Path("off")).certificate == ""
