"""`trilogue dev` as a developer uses it: edit, save, call."""

import importlib.util
import json
import os
import py_compile
import re
import shutil
import signal
import socket
import time
import urllib.request
from contextlib import ExitStack, closing

import psutil
import pytest

from local_system.scripts import DEADLINE_S, Scripts
from local_system.system import directory_on_disk
from local_system.waiting import eventually
from trilogue.cluster.on_ray.head import alive

BANK = """
from dataclasses import dataclass
from trilogue.cluster import App
import rates

app = App("bank")

@app.actor
@dataclass
class Account:
    balance: int = 0

    def deposit(self) -> int:
        self.balance += rates.AMOUNT
        return self.balance
"""


@pytest.fixture
def scripts():
    folder = directory_on_disk("trilogue-dev-")
    (folder / "bank.py").write_text(BANK)
    (folder / "rates.py").write_text("AMOUNT = 1")
    with closing(Scripts(folder)) as scripts:
        yield scripts
    shutil.rmtree(folder)


def test_code_is_reloaded_and_states_survive_edits_mistakes_and_restarts(scripts):
    def deposit():
        return int(scripts.command("call", "Account", "ann", "deposit").finish())

    dev = scripts.command("dev", "bank:app", "--http", "0").until("bank:app runs")
    assert deposit() == 1
    (scripts.folder / "rates.py").write_text("AMOUNT = 5")
    dev.until("bank:app is reloaded\n")
    assert deposit() == 6
    (scripts.folder / "rates.py").write_text("AMOUNT = = 7")
    assert "rates.py, line 1: SyntaxError" in dev.until("its previous code keeps running").output
    url = re.search(r"http://\S+", dev.output)[0].rstrip("/")
    token = scripts.command("tokens", "http").finish().strip()
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    request = urllib.request.Request(f"{url}/v1/actor/Account/ann/deposit", b"{}", headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=DEADLINE_S) as response:
        assert json.load(response) == 11
    dev.process.send_signal(signal.SIGINT)
    dev.finish()

    dev = scripts.command("dev", "bank:app", "--http", "off").until("does not start: fix it")
    (scripts.folder / "rates.py").write_text("AMOUNT = 9")
    dev.until("bank:app runs")
    assert deposit() == 20
    workers = psutil.Process(dev.process.pid).children()
    dev.kill()
    eventually(lambda: not any(alive(one.pid) for one in workers), DEADLINE_S, "the worker ends with the command")


@pytest.mark.parametrize(("command", "module"), [("dev", "bnak"), ("dev", "project"), ("up --app", "bnak")])
def test_a_misspelled_module_or_a_mere_folder_is_refused_before_anything_starts(scripts, command, module):
    (scripts.folder / "project").mkdir()
    assert f"there is no module '{module}'" in scripts.command(*command.split(), f"{module}:app").finish(2)
    assert not (scripts.folder / "share").exists()


def test_a_newcomers_mistakes_name_their_remedy_and_change_nothing(scripts):
    assert "or `trilogue dev`" in scripts.command("call", "Account", "ann", "deposit").finish(1)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "`--http PORT`" in scripts.command("dev", "bank:app", "--http", taken.getsockname()[1]).finish(1)

    dev = scripts.command("dev", "bank:Account", "--http", "off").until("does not start")
    assert "write bank:app\n" in dev.output
    assert "write CLASS/ID METHOD" in scripts.command("call", "Account", "deposit", "amount=1").finish(2)
    assert "Ctrl-C" in scripts.command("up", "--copies", 3, "--app", "bank:app").finish(1)
    assert "only one copy" in scripts.command("status").finish()
    assert "Ctrl-C" in scripts.command("down").finish(1)
    dev.kill()
    assert "run `trilogue dev`" in scripts.command("state", "Account", "ann").finish(1)


@pytest.mark.parametrize("options", ["", "filename='bank.log'"])
def test_a_failure_is_printed_once_if_the_app_configures_logging(scripts, options):
    (scripts.folder / "rates.py").write_text(f"import logging; logging.basicConfig({options}); AMOUNT = None")
    dev = scripts.command("dev", "bank:app", "--http", "off").until("bank:app runs")
    scripts.command("call", "Account", "ann", "deposit").finish(1)
    dev.process.send_signal(signal.SIGINT)
    assert dev.finish().count("has failed at message 1") == 1


def test_ctrl_c_does_not_interrupt_a_starting_worker(scripts):
    dev = scripts.command("dev", "bank:app", "--http", "off")
    [worker] = eventually(psutil.Process(dev.process.pid).children, DEADLINE_S, "the worker's process exists")

    def has_started():
        worker.send_signal(signal.SIGINT)
        return "bank:app" in dev.output

    eventually(has_started, DEADLINE_S, lambda: dev.output)
    assert "bank:app runs" in dev.output


def test_the_code_on_disk_runs_whatever_else_changes(scripts):
    """The module is outside the project, has stale bytecode, and is saved while it is being imported."""
    project, rates, gate = scripts.folder / "project", scripts.folder / "library/rates.py", scripts.folder / "gate"
    for name, folder in (("bank.py", project), ("rates.py", rates.parent)):
        folder.mkdir()
        (scripts.folder / name).rename(folder / name)
    rates.write_text("print('importing')\nimport time\ntime.sleep(1000)")
    scripts.folder = project
    path = os.pathsep.join(filter(None, (str(rates.parent), os.environ.get("PYTHONPATH"))))
    dev = scripts.command("dev", "bank:app", "--http", "off", PYTHONPATH=path).until("importing")
    gate.write_text("AMOUNT = 2")
    os.utime(gate, (1e9, 1e9))
    py_compile.compile(
        gate, importlib.util.cache_from_source(rates), invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP
    )
    gate.write_text("AMOUNT = 3")
    os.utime(gate, (1e9, 1e9))
    gate.rename(rates)

    def has_started():
        (project / "generated.py").write_text(f"# {time.monotonic()}")
        return "bank:app runs" in dev.output

    eventually(has_started, DEADLINE_S, lambda: dev.output)
    assert int(scripts.command("call", "Account", "ann", "deposit").finish()) == 3


def test_ctrl_c_reports_a_blocking_call_and_a_second_one_ends_it(scripts):
    (scripts.folder / "rates.py").write_text("import time\ndef __getattr__(name):\n print('blocking', name)\n time.sleep(1000)")
    dev = scripts.command("dev", "bank:app", "--http", "off").until("bank:app runs")
    scripts.command("call", "Account", "ann", "deposit")
    [worker] = psutil.Process(dev.until("blocking AMOUNT").process.pid).children()
    dev.process.send_signal(signal.SIGINT)
    dev.until("for running calls").process.send_signal(signal.SIGINT)
    dev.finish()
    assert not alive(worker.pid)


@pytest.mark.long
def test_two_projects_without_options_have_their_own_data_ports_and_commands(scripts):
    def deposit(project):
        return project.command("call", "Account", "ann", "deposit")

    shutil.copytree(scripts.folder, (folder := directory_on_disk("trilogue-dev-")), dirs_exist_ok=True)
    (folder / "rates.py").write_text("AMOUNT = 100")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        other = stack.enter_context(closing(Scripts(folder)))
        other.environment = scripts.environment
        first = scripts.command("dev", "bank:app").until("bank:app runs")
        second = other.command("dev", "bank:app").until("bank:app runs")
        assert "has its own data" in second.output
        assert "another program has port 4437" in second.output
        assert (int(deposit(scripts).finish()), int(deposit(other).finish())) == (1, 100)
        second.process.terminate()
        second.finish()
        assert "nothing is running" in deposit(other).finish(1)
        assert int(deposit(scripts).finish()) == 2
        stack.callback(lambda: other.command("down").finish())
        other.command("up", "--app", "bank:app", "--timeout", DEADLINE_S).finish()
        assert (int(deposit(scripts).finish()), int(deposit(other).finish())) == (3, 200)
        assert "is reloaded\n" not in first.output


@pytest.mark.long
def test_up_remembers_an_app_and_programs_start_workers_on_any_ray(scripts):
    call = "from trilogue.client import SyncClient; from bank import Account, app"
    deposit = 'with SyncClient() as client: print("balance", client.actor(Account, "ann").deposit())'
    small = "--copies", 1, "--stores", 1, "--spare-sessions", 0, "--timeout", DEADLINE_S
    try:
        assert "apps     bank:app" in scripts.command("up", *small, "--app", "bank:app").finish()
        scripts.command("down").finish()
        (elsewhere := scripts.folder / "elsewhere").mkdir()
        with closing(Scripts(elsewhere)) as other:
            other.environment = scripts.environment
            other.command("up", "--timeout", DEADLINE_S).finish()
        assert "balance 1" in scripts.start(call, deposit).finish()
        assert "no App named 'no_such'" in scripts.command("up", "--app", "bank:no_such").finish(1)
        scripts.command("handlers", "stop", "bank").finish()
        own_ray = 'import ray; ray.init("local", include_dashboard=False, _node_ip_address="127.0.0.1")'
        for balance, first in ((2, own_ray), (3, "import ray")):
            assert f"balance {balance}" in scripts.start(first, call, "app.start(workers=1)", deposit).finish()
    finally:
        scripts.command("down").finish()
