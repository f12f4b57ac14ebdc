"""What a new user reads in the first hour: a healthy status, and the reports of an import and an export."""

import json
from pathlib import Path

import pytest

from trilogue import SyncClient, launch
from trilogue.cli import main as cli

CHAT = "session,sender,body,sent_at,mood\nroom,ann,b,2019-07-01 12:00,\nroom,ann,a,2018-01-01 12:00,\n"


@pytest.fixture
def trilogue(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chat.csv").write_text(CHAT)

    def printed(line, data="data"):
        capsys.readouterr()
        assert cli.run([*line.split(), "--data", data]) == 0
        return capsys.readouterr()

    with launch(in_process=True, data="data", listen="127.0.0.1:0", copies=3):
        yield printed


def test_a_healthy_status_has_its_details_only_on_request(trilogue):
    summary, details = trilogue("status").out, trilogue("status --details").out
    assert summary.startswith("state     healthy")
    for word in "epoch", "frames", "margins", "quorum", "SessionActor":
        assert word not in summary
        assert word in details


def test_an_import_warns_once_and_its_times_are_explained(trilogue):
    Path("chat.csv").write_text(CHAT + "room,ann,c,,\n")
    command = "import chat.csv --time-zone Europe/Paris --reverse"
    out, err = trilogue(command)
    assert err.startswith("warning: ")
    assert err.count("\n") == 1
    assert out.splitlines()[1:] == ["  note: the column 'mood' is not imported"]
    assert any(note in err for note in json.loads(trilogue(f"{command} --json").out)["notes"])
    assert trilogue("tail room").err == ""


def test_an_export_counts_read_positions_apart_and_each_round_of_a_move_says_which_system_is_closed(trilogue):
    with SyncClient("ann") as client:
        for room in "kitchen", "garden", "garden":
            client.read(room, client.send(room, b"tea").seq)
    out, err = trilogue("export --to rows")
    assert out.startswith("3 messages of 2 sessions, and the read positions of 1 member, in 1 new file")
    assert (out.count("\n"), err) == (1, "")
    report = json.loads(trilogue("export --to again --json").out)
    assert (report["sessions"], report["read_positions"]) == (3, {"rows": report["messages"] - 3, "members": 1})
    with launch(in_process=True, data="new", listen="127.0.0.1:0"):
        first = trilogue("import rows", "new").out
        assert "closed until it has imported the last round" in trilogue("status", "new").out
        assert "this system is closed now" in trilogue("export --to rows --last").out
        assert "the move is finished" in trilogue("import rows", "new").out
    assert "this system is closed to writers and workers" in first
