"""A deploy changes only the app that it names."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.cli.operations import remembered_apps
from trilogue.cluster.terminal import SettingsWarning


class Machine:
    """Runs the apps' part of `up`. Each module holds the name of its app, and a deploy only reads that."""

    def __init__(self, root, monkeypatch):
        self.root = root
        self.monkeypatch = monkeypatch
        self.deploys = []
        monkeypatch.setattr(remembered_apps, "deploy_in_child", self.deploy)

    def deploy(self, data, target, directory, workers, timeout_s):
        name = Path(directory, target.partition(":")[0] + ".py").read_text()
        if not name:
            raise LaunchError("it is broken")
        self.deploys.append((name, Path(directory).name, workers))
        return name

    def enter(self, directory, **modules):
        (self.root / directory).mkdir(exist_ok=True)
        self.monkeypatch.chdir(self.root / directory)
        for module, name in modules.items():
            Path(f"{module}.py").write_text(name)

    def up(self, *targets, workers=None, forget=None, was_running=False):
        self.deploys.clear()
        run = SimpleNamespace(data=str(self.root), ray=SimpleNamespace(address="ray", session_id="1"))
        request = remembered_apps.parse_apps(targets, workers, forget)
        return remembered_apps.start_apps(run, request, lambda _: None, was_running=was_running, timeout_s=1).report

    def after_restart(self):
        self.up()
        return sorted(self.deploys)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path, monkeypatch)
    machine.enter("v1", shop="shop", billing="billing")
    machine.up("shop:app", "billing:app", workers=2)
    return machine


def test_a_deploy_keeps_the_other_app_and_leaves_its_workers_alone(machine):
    machine.enter("v2", shop="shop")
    assert machine.up("shop:app", was_running=True) == {"apps": ["shop:app"], "kept_apps": ["billing:app"]}
    assert machine.deploys == [("shop", "v2", 2)]
    assert machine.after_restart() == [("billing", "v1", 2), ("shop", "v2", 2)]


def test_a_deploy_that_starts_the_system_starts_the_other_app_but_not_its_own_former_code(machine):
    machine.enter("v2", store="shop")
    machine.up("store:app", workers=3)
    assert machine.deploys == [("shop", "v2", 3), ("billing", "v1", 2)]
    assert machine.after_restart() == [("billing", "v1", 2), ("shop", "v2", 3)]


def test_another_projects_app_with_the_same_module_name_replaces_nothing(machine):
    machine.enter("other", shop="outlet")
    machine.up("shop:app", workers=1, was_running=True)
    assert [name for name, _, _ in machine.after_restart()] == ["billing", "outlet", "shop"]


def test_an_app_that_is_renamed_in_place_is_remembered_once(machine):
    machine.enter("v1", shop="outlet")
    machine.up("shop:app", was_running=True)
    assert [name for name, _, _ in machine.after_restart()] == ["billing", "outlet"]


@pytest.mark.parametrize("name", ["billing", "billing:app"])
def test_one_app_can_be_forgotten(machine, name):
    assert machine.up(forget=[name]) == {"apps": ["shop:app"], "forgotten_apps": ["billing:app"]}
    assert machine.after_restart() == [("shop", "v1", 2)]


def test_none_forgets_all_apps_and_names_them(machine):
    assert machine.up("none") == {"forgotten_apps": ["shop:app", "billing:app"]}
    assert machine.after_restart() == []


def test_a_mistyped_name_forgets_nothing(machine):
    with pytest.raises(UsageError, match="shop:app, billing:app"):
        machine.up(forget=["shop", "biling"])
    assert len(machine.after_restart()) == 2


def test_a_failed_deploy_keeps_the_previous_one(machine):
    machine.enter("v2", shop="")
    with pytest.raises(LaunchError):
        machine.up("shop:app", was_running=True)
    assert machine.after_restart() == [("billing", "v1", 2), ("shop", "v1", 2)]


def test_a_deploy_replaces_an_entry_without_a_name(machine):
    (machine.root / "apps.json").write_text(json.dumps({"apps": [{"target": "shop:app", "directory": "/gone", "workers": 4}]}))
    machine.up("shop:app")
    assert machine.after_restart() == [("shop", "v1", 4)]


def test_a_deploy_warns_that_it_replaces_a_damaged_list(machine):
    (machine.root / "apps.json").write_text("{")
    with pytest.warns(SettingsWarning, match="only the apps of this command"):
        machine.up("shop:app")
