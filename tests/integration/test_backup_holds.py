"""A backup's cut with real processes that are deposed, lost or of an earlier release, and the age of the last backup."""

import asyncio
import json
from pathlib import Path

import pytest

from local_system.bare import NEW, TOKEN, BareSystem, serving
from trilogue import wire
from trilogue.actors.protocol.replication.cuts import HoldEnd
from trilogue.cli import main as cli
from trilogue.cluster import launch
from trilogue.cluster.running.locate import LocatedSystem, locate
from trilogue.data_tools.backups import copying as backup_cut
from trilogue.data_tools.backups.copying import read_cut
from trilogue.data_tools.backups.writing import note_backup


def is_confirmed(system: BareSystem, writer: str) -> bool:
    response = system.ask(writer, wire.EndHold())
    return bool(response) and HoldEnd(*response[0]).is_confirmed


def test_a_writer_is_confirmed_while_it_cannot_commit_but_not_without_a_quorum(tmp_path: Path) -> None:
    with serving(tmp_path) as system:
        assert is_confirmed(system, "session-0")
        system.kill("store-1")
        system.until("session-0", state=lambda state: state.startswith("waiting"))
        assert is_confirmed(system, "session-0")
        system.kill("store-2")
        assert not HoldEnd(*system.ask("session-0", wire.EndHold())[0]).is_confirmed


def test_a_cut_that_cannot_be_proven_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record = NEW._replace(partitions=2)
    monkeypatch.setattr(backup_cut, "record_in", lambda _: record)
    with BareSystem(tmp_path, stores=3, sessions=2, record=record) as system:
        system.start(*system.stores, *system.sessions)
        for partition, name in enumerate(system.sessions):
            system.take(name, partition)
            system.until(name, state="open")
        system.kill("store-1", "store-2")
        cut = asyncio.run(read_cut(LocatedSystem(system.addresses, TOKEN, None)))
        assert cut.doubt.startswith("the metadata quorum is lost")
        assert [*cut.ends] == [0, 1]
        assert system.parse_errors() == []


def test_status_and_metrics_show_the_last_backup_also_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    data = tmp_path / "data"

    def printed(*words: str) -> str:
        capsys.readouterr()
        assert cli.run([*words, "--data", str(data)]) == 0
        return capsys.readouterr().out

    with launch(in_process=True, data=data, listen="127.0.0.1:0"):
        assert "backup    none yet" in printed("status")
        assert json.loads(printed("status", "--json"))["last_backup"] is None
        assert "backup_age" not in printed("metrics")
        cut = asyncio.run(read_cut(system := locate(None, data)))
        assert asyncio.run(note_backup(system, cut._replace(read_at_s=cut.read_at_s - 5 * 3600))) == ""
    assert "will not show it" in asyncio.run(note_backup(system, cut))
    with launch(in_process=True, data=data, listen="127.0.0.1:0"):
        assert "backup    5 hours old" in printed("status")
        assert json.loads(printed("status", "--json"))["last_backup"]["age_s"] // 3600 == 5
        [sample] = (line for line in printed("metrics").splitlines() if line.startswith("ray_trilogue_backup_age_seconds"))
        assert float(sample.split()[-1]) // 3600 == 5
