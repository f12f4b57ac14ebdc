"""A release of Ray that lacks a private name costs one feature and a warning. No Ray starts here."""

import os
import sys
from importlib import import_module
from types import SimpleNamespace

import pytest

from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster import machines
from trilogue.cluster.health.guard_reports import gcs_client
from trilogue.cluster.on_ray import ray_start
from trilogue.cluster.ray_support import ray_auth
from trilogue.cluster.ray_support.ray_internals import warn_of_missing

pytestmark = pytest.mark.part("gate")

AUTHENTICATION = "ray._private.authentication.authentication_utils"


@pytest.fixture(autouse=True)
def node():
    """Ray's module with the class `Node`. No warning has been given yet."""
    warn_of_missing.cache_clear()
    return import_module("ray._private.node")


@pytest.fixture
def readings(monkeypatch):
    """The values of `RAY_AUTH_MODE` that Ray has read again. The real Ray keeps its settings."""
    found = []
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setattr("ray._raylet.Config", SimpleNamespace(initialize=lambda _: found.append(os.environ["RAY_AUTH_MODE"])))
    monkeypatch.setattr("ray._raylet.AuthenticationTokenLoader", SimpleNamespace(instance=object, reset_cache=id))
    return found


def start_node():
    with ray_start.without_unused_processes(), ray_start.with_chosen_agent_ports(), ray_start.with_own_switches():
        pass


@pytest.mark.environments("lowest")
def test_the_installed_ray_has_the_names_that_need_no_connection(caplog, monkeypatch):
    monkeypatch.setattr(machines, "call_ray", lambda _: {})
    start_node()
    machines.free_resources(), machines.draining_nodes(), gcs_client(), ray_auth.ray_has_token()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("name", "feature", "result", "loss"),
    [
        ("ray._private.state.available_resources_per_node", machines.free_resources, None, "the room on each node"),
        ("ray._private.state.GlobalState.get_draining_nodes", machines.draining_nodes, {}, "a node that Ray drains"),
        ("ray.experimental.internal_kv.internal_kv_get_gcs_client", gcs_client, None, "the guard of the head"),
        ("ray._private.node.Node.start_monitor", start_node, None, "starts processes"),
        ("ray._private.node.Node.start_raylet", start_node, None, "a busy machine"),
        ("ray._raylet.persist_port", start_node, None, "a busy machine"),
        ("ray._private.ray_constants.ENABLE_RAY_CLUSTER", start_node, None, "beyond loopback"),
        ("ray._private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV", start_node, None, "upload the project"),
    ],
)
def test_a_missing_name_gets_one_warning(monkeypatch, caplog, name, feature, result, loss):
    monkeypatch.delattr(name)
    assert [feature(), feature()] == [result, result]
    (warning,) = caplog.messages
    assert name.rpartition(".")[2] in warning
    assert loss in warning


def test_a_missing_module_costs_only_its_own_features(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "ray._private.node", None)
    start_node()
    assert len(caplog.messages) == 2


def test_a_node_without_the_known_ports_starts_in_its_own_way(monkeypatch, caplog, node):
    started = []
    monkeypatch.setattr(node.Node, "start_raylet", lambda one: started.append(one))
    with ray_start.with_chosen_agent_ports():
        node.Node.start_raylet("a node")
    assert started == ["a node"]
    assert "the ports of its agents" in caplog.text


def test_a_read_task_counts_as_a_retry_if_ray_does_not_tell(monkeypatch, caplog):
    from trilogue.data_tools.export import datasource

    monkeypatch.setattr("ray._private.worker.global_worker.core_worker", object(), raising=False)
    monkeypatch.setattr(datasource, "read", lambda *_, is_retry, limits: is_retry)
    assert datasource.read_in_task(None, []) is True
    assert "get_current_task_attempt_number" in caplog.text


def test_a_token_that_cannot_be_verified_is_set_again_and_gets_a_warning(monkeypatch, caplog, readings):
    monkeypatch.delattr(f"{AUTHENTICATION}.is_token_auth_enabled")
    assert ray_auth.enable_token()
    ray_auth.check_token()
    assert readings == ["token"]
    assert "cannot verify that Ray requires its token" in caplog.text


def test_a_ray_that_cannot_read_its_settings_again_is_refused_unless_it_has_a_token(monkeypatch, caplog, readings):
    monkeypatch.delattr("ray._raylet.Config")
    monkeypatch.setattr(f"{AUTHENTICATION}.is_token_auth_enabled", lambda: False)
    ray_auth.enable_token()
    with pytest.raises(LaunchError, match="before the program imports Ray"):
        ray_auth.check_token()
    assert "Config.initialize" in caplog.text
    monkeypatch.setattr(f"{AUTHENTICATION}.is_token_auth_enabled", lambda: True)
    ray_auth.check_token()


def test_a_token_that_can_neither_be_set_nor_verified_is_refused(monkeypatch, readings):
    monkeypatch.delattr("ray._raylet.Config")
    monkeypatch.delattr(f"{AUTHENTICATION}.is_token_auth_enabled")
    ray_auth.enable_token()
    with pytest.raises(LaunchError, match="does not tell whether it has a token"):
        ray_auth.check_token()
