"""Run the commands of the manual's page on recovery, unchanged."""

import json
import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from local_system.system import UP_TIMEOUT_S, LocalSystem
from ray_home import quiet_home

PAGE = (Path(__file__).parents[2] / "docs" / "recovery.md").read_text()
SECTIONS = dict(re.findall(r"^##+ (.*?)\n(.*?)(?=^##|\Z)", PAGE, re.MULTILINE | re.DOTALL))


def block(title, language="sh"):
    return re.search(rf"```{language}\n(.*?)```", SECTIONS[title], re.DOTALL)[1]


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
        """Read from the default system, which must never become the copy."""
        rows = map(json.loads, self.run(f"trilogue tail {session} --json").splitlines())
        return [(row["seq"], row["text"]) for row in rows]

    def balance(self, account):
        return json.loads(self.run(f"trilogue state Account {account}"))["balance"]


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

    assert "holds 4 states" in operator.run(block("The whole system"))
    assert operator.history("invoices") == [(1, "a"), (2, "b")]
    operator.run("trilogue call Account bob deposit amount=1")
    assert (operator.balance("ann"), operator.balance("bob")) == ("10.50", "1")
