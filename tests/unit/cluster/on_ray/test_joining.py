"""A node joins under a reachable address or says why it cannot, and commands on its machine find its system."""

import os

import click
import pytest

from trilogue.actors.protocol.errors import LaunchError, SettingsDiffer, Unavailable
from trilogue.cli.operations.up_down import check_same, up
from trilogue.cluster.config import addresses
from trilogue.cluster.config.settings import settings_of
from trilogue.cluster.files import RayRun, RunFile
from trilogue.cluster.on_ray import head
from trilogue.cluster.on_ray.node import without_head_options
from trilogue.cluster.on_ray.ray_start import BAD_OPTION, MAY_PASS, REFUSED, failure_of
from trilogue.cluster.running.local_nodes import only_node_of
from trilogue.cluster.running.locate import locate

NAMES = {"own": ["127.0.1.1"], "both": ["127.0.1.1", "10.0.0.7"], "other": ["10.0.0.2"], "unknown": []}
MISMATCH = "Version mismatch: cluster:\n Ray: 2.61.0\n Python: 3.12.1\nprocess:\n Ray: 2.62.0\n Python: 3.12.1\n"


@pytest.fixture
def debian(monkeypatch):
    monkeypatch.setattr(addresses, "resolved", lambda host: NAMES.get(host, [host]))
    monkeypatch.setattr(addresses, "outward_address", lambda: "10.0.0.1")
    monkeypatch.setattr(addresses, "is_own_host", lambda host: host in ("own", "10.0.0.1"))


def test_a_name_never_becomes_a_loopback_address(debian, monkeypatch):
    assert [*map(addresses.network_address, (*NAMES, "127.0.0.1"))] == ["10.0.0.1", "10.0.0.7", "10.0.0.2", "", "127.0.0.1"]
    monkeypatch.setattr(addresses, "outward_address", lambda: "127.0.0.1")
    assert addresses.network_address("own") == ""


@pytest.mark.parametrize(("started", "same"), [("10.0.0.1", "own"), ("own", "10.0.0.1"), ("10.0.0.2", "other")])
def test_up_takes_a_name_and_an_address_for_the_same_head(debian, tmp_path, started, same):
    settings, run_file = settings_of(data=tmp_path), RunFile("c", str(tmp_path), "", "up", RayRun(f"{started}:6379"))
    check_same(settings, run_file, f"{same}:6379")
    for different in (f"{same}:6380", "10.0.0.3:6379", "unknown:6379"):
        with pytest.raises(SettingsDiffer):
            check_same(settings, run_file, different)


def test_a_node_on_loopback_is_refused_only_beside_nodes_on_the_network():
    addresses.check_node_addresses(["127.0.0.1"], ["127.0.0.1", "127.0.0.2"])
    addresses.check_node_addresses(["10.0.0.2"], ["127.0.1.1", "10.0.0.2"])
    with pytest.raises(LaunchError, match=r"joined as 127\.0\.1\.1"):
        addresses.check_node_addresses(["127.0.1.1"], ["127.0.1.1", "10.0.0.2"])


def test_other_nodes_leave_out_the_options_of_a_head():
    assert without_head_options(["--include-dashboard", "false", "--labels", "a=b", "--system-config={}"]) == [
        "--labels",
        "a=b",
    ]


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        (type("AuthenticationError", (ConnectionError,), {})(), REFUSED, "token"),
        (RuntimeError(MISMATCH), REFUSED, "Ray 2.61.0 on Python 3.12.1, and this machine Ray 2.62.0"),
        (click.NoSuchOption("--what"), BAD_OPTION, "--what"),
        (ValueError("too\nsmall"), BAD_OPTION, "too small"),
        (RuntimeError("Failed to connect"), MAY_PASS, "Failed to connect"),
    ],
)
def test_only_a_failure_that_may_pass_is_retried(error, code, words):
    assert (failure_of(error).code, words in failure_of(error).reason) == (code, True)


def test_a_slow_join_is_not_reported_as_a_refusal():
    with pytest.raises(LaunchError, match="may be overloaded, so try again"):
        head.check_ray_accepts_token("127.0.0.1:1", timeout_ms=1)


def test_up_on_the_data_of_a_node_joins_its_ray_and_starts_no_private_one(tmp_path, monkeypatch):
    def join(address):
        raise LaunchError(f"joins {address}")

    for name in ("HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr("trilogue.cluster.running.local_nodes.SOCKET_PREFIX", f"test node {os.getpid()} ")
    monkeypatch.setattr("trilogue.cli.operations.up_down.is_connected", lambda: False)
    monkeypatch.setattr("trilogue.cli.operations.up_down.join", join)
    monkeypatch.setattr("trilogue.cli.operations.up_down._start", lambda *_: "a private Ray")
    data = tmp_path / "data"
    with only_node_of("127.0.0.1:1", data):
        with pytest.raises(LaunchError, match=r"joins 127\.0\.0\.1:1"):
            up(settings_of(data=data), None, 10, print)
        with only_node_of("127.0.0.1:2", data), pytest.raises(LaunchError, match="choose one with --ray-address"):
            up(settings_of(data=data), None, 10, print)


def test_a_command_on_a_node_finds_the_system_or_says_what_to_pass(tmp_path, monkeypatch):
    for name in ("HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("RAY_ADDRESS", "TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("trilogue.cluster.running.local_nodes.SOCKET_PREFIX", f"test node {os.getpid()} ")
    monkeypatch.setattr(
        "trilogue.cluster.running.locate.ask_supervisors", lambda *_: {"addresses": ["from-ray:1"], "token": "t"}
    )
    data, token = tmp_path / "data", tmp_path / "token"
    token.write_text("a" * 64)
    with only_node_of("127.0.0.1:1", data):
        assert locate(None, None).addresses == ["from-ray:1"]
        with pytest.raises(Unavailable, match=r"up --ray-address 127\.0\.0\.1:1 --data"):
            locate(None, data)
        RunFile("c", str(data), str(token), "up", RayRun("127.0.0.1:1"), actors={"s": "from-file:1"}).write(data / "run.json")
        assert locate(None, None).addresses == ["from-file:1"]
        with monkeypatch.context() as other_user:
            other_user.setenv("HOME", str(tmp_path / "other"))
            with pytest.raises(Unavailable, match="as the user of `trilogue node`"):
                locate(None, None)
    with pytest.raises(Unavailable, match="nothing is running"):
        locate(None, None)
