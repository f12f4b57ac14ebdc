"""Run the commands of the manual's page on recovery, unchanged."""

import json
import os
import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from backed_up.in_process import started
from local_system.system import UP_TIMEOUT_S, LocalSystem
from ray_home import quiet_home
from trilogue.client import WrongCluster

PAGE = "".join(
    (Path(__file__).parents[2] / "docs" / page).read_text() for page in ("internals/formats.md", "operate/recovery.md")
)
SECTIONS = dict(re.findall(r"^##+ (.*?)\n(.*?)(?=^##|\Z)", PAGE, re.MULTILINE | re.DOTALL))


def block(title, language="sh"):
    return re.search(rf"```{language}\n(.*?)```", SECTIONS[title], re.DOTALL)[1]


def attempt(title, folder, data="data"):
    variables = os.environ | {"DATA": data, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = ["sh", "-c", block(title)]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=UP_TIMEOUT_S)


class Operator:
    def __init__(self, system):
        self.folder = system.root
        self.variables = system.environment | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": quiet_home(system.root),
            "DATA": str(system.data),
            "PLACE": str(system.root / "backup"),
        }

    def run(self, script):
        command = ["bash", "-eo", "pipefail", "-c", script]
        done = subprocess.run(
            command, cwd=self.folder, env=self.variables, capture_output=True, text=True, timeout=UP_TIMEOUT_S
        )
        assert done.returncode == 0, (script, done.stdout, done.stderr)
        return done.stdout

    def history(self, session):
        rows = map(json.loads, self.run(f'trilogue tail {session} --json --data "$DATA"').splitlines())
        return [(row["seq"], row["text"]) for row in rows]

    def balance(self, account):
        return json.loads(self.run(f'trilogue state Account/{account} --data "$DATA"'))["balance"]


@pytest.fixture
def operator():
    with LocalSystem(1, ("--keep-for", "30d")) as system:
        operator = Operator(system)
        yield operator
        operator.run('test ! -d copy || trilogue down --data copy; trilogue down --data "$DATA"')


@pytest.mark.long
def test_each_recipe_undoes_its_mistake(operator):
    (operator.folder / "bank.py").write_text(block("Corrupted actors", "python"))
    operator.run("""
        trilogue up --data "$DATA" --app bank:app
        for session in invoices orders; do for text in a b; do trilogue send $session $text; done; done
        trilogue trim orders --before 2; trilogue call Account ann deposit amount=10.50
        trilogue backup --to "$PLACE" --keep-for 7d
    """)
    operator.variables["BEFORE"] = datetime.now(UTC).isoformat()
    operator.run("""
        trilogue send orders lost; trilogue delete invoices; trilogue send orders newer; trilogue trim orders --before 4
        trilogue call Account ann deposit amount=999; trilogue call Account bob deposit amount=7
        trilogue backup --to "$PLACE"
    """)

    operator.run(block("Start a copy"))
    operator.run(block("A deleted session"))
    assert operator.history("invoices") == [(3, "a"), (4, "b")]
    operator.run(block("A session that still has messages"))
    assert operator.history("orders") == [(5, "b"), (6, ""), (7, "newer")]
    assert "999" in operator.run(block("Corrupted actors"))
    assert (operator.balance("ann"), operator.balance("bob")) == ("10.50", "7")
    assert "invoices" in operator.run(block("A drill"))
    assert "another copy" in operator.run('! trilogue backup --data copy --to "$PLACE" 2>&1')
    operator.run(block("Remove the copy"))
    assert operator.balance("bob") == "7"

    directory = os.stat(operator.variables["DATA"])
    assert "holds 4 snapshots" in operator.run(block("The whole system"))
    assert os.path.samestat(directory, os.stat(operator.variables["DATA"]))
    assert operator.history("invoices") == [(1, "a"), (2, "b")]
    operator.run("trilogue call Account bob deposit amount=1")
    assert (operator.balance("ann"), operator.balance("bob")) == ("10.50", "1")


@pytest.mark.parametrize("elsewhere", ["link", "url", "machine"])
def test_a_system_with_stores_elsewhere_is_not_set_back_onto_one_disk(tmp_path, elsewhere):
    hosts = {"store-1": "a", "store-2": "b" if elsewhere == "machine" else "a"}
    record = {"urls": ["file:///disk"] if elsewhere == "url" else [], "places": {"hosts": hosts}}
    (tmp_path / "cluster.json").write_text(json.dumps(record))
    if elsewhere == "link":
        (tmp_path / "store-1").symlink_to("disk")
    done = attempt("The whole system", tmp_path, data=".")
    assert (done.returncode, done.stderr.partition(":")[0]) == (1, "Nothing was changed")


@pytest.mark.long
def test_a_wholly_trimmed_session_is_joined_unless_an_earlier_attempt_has_left_its_files(tmp_path):
    title = "A session that still has messages"
    with started(tmp_path / "data") as live, started(tmp_path / "copy") as copy:
        copy.send("orders", b"\xff", headers={"kind": "old"})
        live.send_batch("orders", [b"\xff", b"lost"])
        live.trim("orders", before=3)
        (tmp_path / "joining").mkdir()
        assert attempt(title, tmp_path).returncode == 1
        (tmp_path / "joining").rmdir()
        done = attempt(title, tmp_path)
        assert "Erase again" in done.stdout, done.stderr
        assert [(one.seq, one.body, one.headers) for one in live.history("orders", last=9)] == [(3, b"\xff", {"kind": "old"})]


@pytest.mark.parametrize("has_copy", [True, False])
def test_an_overwritten_record_is_reported_and_brought_back(tmp_path, monkeypatch, has_copy):
    data, rooms = tmp_path / "data", [f"room-{number}" for number in range(9)]
    with started(data, partitions=3, copies=3) as original, started(tmp_path / "new", copies=3, keep_for="1s"):
        for room in rooms:
            original.send(room, b"kept")
    shutil.copytree(data, tmp_path / "copy", ignore=shutil.ignore_patterns("store-*"))
    shutil.rmtree(data / "store-4")
    for name in ("cluster.json", "token", "store-4"):
        (tmp_path / "new" / name).rename(data / name)
    with pytest.raises(WrongCluster, match="An overwritten record") as caught, started(data):
        pass
    monkeypatch.setenv("ID", re.search(r"store-1 of the system (\w+)", str(caught.value))[1])
    assert attempt("An overwritten record", tmp_path).stderr == ""
    if has_copy:
        shutil.copytree(tmp_path / "copy", data, dirs_exist_ok=True)
    else:
        assert attempt("Without a copy of the record", tmp_path).stderr == ""
    with started(data) as client:
        assert [[one.body for one in client.history(room, last=2)] for room in rooms] == [[b"kept"]] * len(rooms)
        assert {client.send(room, b"next").seq for room in rooms} == {2}
