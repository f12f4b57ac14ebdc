"""Batches and deletions through `SyncClient` and the command line, on a test system."""

import io
import json
from pathlib import Path
from typing import Any

import pytest

from trilogue.cli import main as cli
from trilogue.cluster import App
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("gate")


@pytest.mark.guarantee("G19")
def test_a_handler_gets_each_message_of_a_batch() -> None:
    app = App("batches")

    @app.on("s")
    def collect(event: Any, ctx: Any) -> None:
        ctx.state["text"] = ctx.state.get("text", "") + event.body.decode()

    with TestSystem(app) as system:
        acks = system.client.send_batch("s", (letter.encode() for letter in "abc"), expected_seq=0, key="k")
        assert app.state(system.client, "s", after=acks[-1]) == {"text": "abc"}
        system.client.send_batch("unhandled", [b"a"])
        assert [system.client.delete("unhandled"), system.client.delete("unhandled")] == [True, False]


def test_the_command_line_can_send_a_batch_and_delete_a_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*words: str, stdin: bytes = b"", code: int = 0) -> str:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        assert cli.run([*words, "--address", system.address]) == code, capsys.readouterr()
        return capsys.readouterr()[bool(code)]

    with TestSystem() as system:
        (tmp_path / "token").write_text(system.token)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        keyed = "send-batch", "s", "a", "é", "--expected-seq", "0", "--key", "k", "--header", "h=v"
        assert [run(*keyed), run(*keyed)] == ["s 1 to 2: stored on 1 store\n", "s 1 to 2: already stored\n"]
        assert "ends at seq 2, not at 0" in run("send-batch", "s", "x", "--expected-seq", "0", code=1)
        assert "line 2 of standard input is empty" in run("send-batch", "s", "-", stdin=b"x\n\ny\n", code=2)
        assert "UTF-16" in run("send-batch", "s", "-", stdin="x\n".encode("utf-16"), code=2)
        assert "cannot be combined" in run("send-batch", "s", "x", "-", code=2)
        report = json.loads(run("send-batch", "s", "-", "--json", stdin="c\r\nd\r\n".encode("utf-8-sig")))
        assert report == {"session": "s", "first_seq": 3, "last_seq": 4, "duplicate": False, "copies": 1}
        assert [one.body.decode() for one in system.client.history("s")] == ["a", "é", "c", "d"]
        assert [one.headers for one in system.client.history("s")] == [{"h": "v"}, {"h": "v"}, {}, {}]
        assert "ends at seq 4" in run("delete", "s", "--expected-seq", "3", code=1)
        assert [json.loads(run("delete", "s", "--json"))["deleted"] for _ in range(2)] == [True, False]
