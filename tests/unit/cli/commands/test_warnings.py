"""A command says so when it does less than its words suggest."""

import importlib
import json
import socket
import sys

import pytest

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.cli import main as cli
from trilogue.cli.commands import handlers
from trilogue.cli.operations import certs, gateway_launcher, handler_groups, merged_logs, up_down
from trilogue.cluster.files import RayRun, RunFile
from trilogue.cluster.on_ray.former_processes import note_gateway
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

APP = """
from dataclasses import dataclass
from trilogue import App

app = App("tills")

@app.actor
@dataclass
class Till:
    total: int = 0

    def add(self) -> None:
        self.total += 1
"""


@pytest.fixture
def errors_of(capsys):
    def run(*words, code=0):
        assert cli.run([*map(str, words)]) == code
        return capsys.readouterr().err

    return run


@pytest.fixture
def system(tmp_path, monkeypatch):
    (tmp_path / "tills.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)
    tills = importlib.import_module("tills")
    with TestSystem(tills.app) as system:
        (tmp_path / "token").write_text(system.token)
        (tmp_path / "token").chmod(0o600)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        monkeypatch.setenv("TRILOGUE_ADDRESS", system.address)
        system.client.actor(tills.Till, "one").add()
        yield system
    del sys.modules["tills"]


def test_names_and_patterns_that_select_nothing_are_reported(system, errors_of, tmp_path):
    assert "'Till/on' has no message" in errors_of("tail", "Till/on")
    assert errors_of("tail", "Till/one") == ""
    assert "'Till/on' selects no state" in errors_of("handlers", "rebuild", "tills:app", "Till/one", "Till/on", code=2)
    for command in ("delete", "forget"):
        assert "give one name, and no pattern" in errors_of(command, "Till/*", code=2)


def test_a_repeated_option_with_one_value_is_reported(errors_of, tmp_path):
    said = errors_of("certs", tmp_path, "--client", "ann", "--client=bob")
    assert said == "warning: --client takes one value, so only the last of the 2 counts\n"
    assert "given 2 times" in errors_of("backup", "--to", tmp_path, "--keep-for", "1y", "--keep-for", "1d", code=2)
    assert "warning" not in errors_of("export", "--to", tmp_path, "--session", "a", "--session", "b", "--all", "--all", code=2)


def test_a_certificate_that_outlasts_its_authority_is_reported(errors_of, tmp_path):
    certs.issue(tmp_path, days=1, authority_days=100)
    assert errors_of("certs", tmp_path, "--days", 100) == ""
    assert "the authority expires on" in errors_of("certs", tmp_path, "--days", 102)


def test_down_reports_a_mistyped_directory(errors_of, tmp_path):
    assert "does not exist" in errors_of("down", "--data", tmp_path / "dtaa")


def test_stopping_a_remembered_app_says_that_it_returns(errors_of, tmp_path, monkeypatch):
    remembered = {"target": "shop:app", "directory": "/", "workers": 1, "group": "shop"}
    (tmp_path / "apps.json").write_text(json.dumps({"apps": [remembered]}))
    monkeypatch.setattr(LocatedSystem, "data", tmp_path)
    monkeypatch.setattr(handlers, "locate", lambda *_: LocatedSystem([], "token", None))
    monkeypatch.setattr(handler_groups, "stop", lambda *_: ["worker"])
    assert "--forget-app shop`" in errors_of("handlers", "stop", "shop")
    assert errors_of("handlers", "stop", "billing") == ""


def test_the_options_that_a_new_gateway_lacks_are_found_while_the_old_one_runs(tmp_path):
    new = gateway_launcher.parse_gateway_options("4437", None, ["https://b.example"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        old = new._replace(origins=["https://a.example"], audiences=["shop"], leeway_s=0.0)
        note_gateway(str(tmp_path), listener.getsockname()[1], old._asdict())
        assert gateway_launcher.dropped_options(str(tmp_path), new) == ["--http-audience", "--http-leeway"]
    assert gateway_launcher.dropped_options(str(tmp_path), new) == []


@pytest.mark.parametrize(("field", "option"), [("audiences", "--http-audience"), ("issuers", "--http-issuer")])
def test_a_gateway_is_not_replaced_by_one_that_forgets_a_check_of_tokens(tmp_path, field, option):
    lax = gateway_launcher.parse_gateway_options("4437", None, None)._replace(keys=["jwks.json"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        note_gateway(str(tmp_path), listener.getsockname()[1], lax._replace(**{field: ["shop"]})._asdict())
        assert gateway_launcher.dropped_options(str(tmp_path), lax._replace(**{field: ["desk"]})) == []
        with pytest.raises(UsageError, match=f"without its {option}"):
            gateway_launcher.dropped_options(str(tmp_path), lax)


def test_logs_name_a_machine_whose_events_are_missing(system, errors_of, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("no response")

    assert errors_of("logs") == ""
    monkeypatch.setattr(merged_logs, "ask", fail)
    assert errors_of("logs").endswith("does not respond, so its events are missing\n")


@pytest.mark.parametrize(("step", "option"), [("grow", ("--partitions", 2)), ("replace_gateway_actor", ("--http", 0))])
def test_up_names_the_settings_that_it_applied_before_it_failed(errors_of, monkeypatch, tmp_path, step, option) -> None:
    def refuse(*_):
        raise Unavailable("two actors are restarting")

    run = RunFile("c", str(tmp_path), "", "launch", RayRun(""))
    monkeypatch.setattr(up_down, "_up", lambda *_: up_down.UpResult(run, True, "", {"keep_s": (0, 86_400)}))
    monkeypatch.setattr(LocatedSystem, "of", lambda _: None)
    monkeypatch.setattr(gateway_launcher, "dropped_options", lambda *_: [])
    monkeypatch.setattr(up_down if step == "grow" else gateway_launcher, step, refuse)
    errors = errors_of("up", "--data", tmp_path, "--keep-for", "1d", *option, code=1)
    assert "these settings were applied: --keep-for 1d" in errors
    assert "two actors are restarting" in errors
