"""`status`, `doctor` and `trilogue node` name what keeps a system from surviving the loss of one machine."""

import time

import pytest

from trilogue.cli.main import run
from trilogue.cluster.health.doctor import of_head_loss
from trilogue.cluster.health.problems import crowded_groups

ON_RAY = {"ray": {"address": "10.0.0.1:6379", "temp_dir": ""}}
WAITS = {"RAY_gcs_rpc_server_reconnect_timeout_s": "604800"}
NODE = {**WAITS, "RAY_STARTED_BY_TRILOGUE": "1"}


@pytest.mark.parametrize(
    ("head", "other", "named"),
    [
        ({**NODE, "RAY_gcs_storage": "rocksdb"}, NODE, []),
        ({}, {}, [("10.0.0.1, 10.0.0.2", "60 s"), ("10.0.0.1", "in memory"), ("10.0.0.1", "cut off")]),
        ({**WAITS, "RAY_REDIS_ADDRESS": ""}, WAITS, [("10.0.0.1", "cut off")]),
        ({**NODE, "RAY_gcs_storage": "rocksdb"}, {"RAY_gcs_rpc_server_reconnect_timeout_s": "600"}, [("10.0.0.2", "600 s")]),
    ],
)
def test_doctor_names_each_missing_setting_with_its_machines_and_its_cost(head, other, named):
    machines = {"10.0.0.1": {"ray_variables": head}, "10.0.0.2": {"ray_variables": other}, "an earlier release": {}}
    if "RAY_STARTED_BY_TRILOGUE" in head:
        machines["10.0.0.1"]["head_guard"] = {"at_s": time.time(), "others": 2}
    findings = [one for one in of_head_loss(ON_RAY, machines) if one.advice]
    assert [one.where for one in findings] == [where for where, _ in named]
    assert all(cost in one.found and "`trilogue node`" in one.advice for one, (_, cost) in zip(findings, named, strict=True))


@pytest.mark.parametrize("hosts", [["10.0.0.2"], ["10.0.0.2", "10.0.0.3"]])
@pytest.mark.parametrize(
    ("report", "words", "is_in_force"),
    [
        ({"others": 2}, "stops itself while it is cut off", True),
        ({"others": 1}, "a third machine", False),
        ({"others": 2, "at_s": 0}, "neither a guard", False),
        ({}, "neither a guard", False),
        (None, "does not respond", False),
    ],
)
def test_doctor_says_whether_a_head_without_stores_is_guarded(hosts, report, words, is_in_force):
    facts = {"ray_variables": NODE, "head_guard": report and {"at_s": time.time(), **report}}
    *others, last = of_head_loss(ON_RAY, dict.fromkeys(hosts, facts))
    assert (last.where, words in last.found + last.advice, not last.advice) == ("10.0.0.1", True, is_in_force)
    assert not any(one.advice for one in others)


def test_a_system_on_one_machine_needs_none_of_these_settings():
    assert [*of_head_loss(ON_RAY, {"10.0.0.1": {"ray_variables": {}}})] == []


@pytest.mark.parametrize(
    ("machines", "workers", "advice"),
    [(3, ["a:1", "a:2"], "one of them moves"), (3, ["a:1"], "run two"), (3, ["a:1", "b:1"], None), (1, ["a:1", "a:2"], None)],
)
def test_status_warns_while_a_groups_workers_share_one_of_several_machines(machines, workers, advice):
    stores = [{"address": f"10.0.0.{k}:1"} for k in range(machines)]
    actors = {name: {"role": "session", "workers": {"shop": {name: True}, "idle": {}}} for name in workers}
    warnings = [one.text for one in crowded_groups({"stores": stores, "actors": actors})]
    assert [text.startswith("shop has workers only on a,") and advice in text for text in warnings] == [True] * bool(advice)


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        (["--head", "127.0.0.1:port"], 2, "HOST or HOST:PORT"),
        (["--head", "ray://127.0.0.1:10001"], 2, "HOST or HOST:PORT"),
        (["--head", "127.0.0.1", "--", "--port=1"], 2, "sets this option of Ray itself"),
        (["--head", "127.0.0.1"], 1, "ray get-auth-token --generate"),
        (["--head", "[::1]:6379"], 1, "ray get-auth-token --generate"),
        (["--head", "0.0.0.0"], 1, "at which the other machines reach the head"),
        (["--head", "::1"], 1, "ray get-auth-token --generate"),
    ],
)
def test_a_node_that_could_never_start_fails_at_once(arguments, code, error, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "missing"))
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)
    assert run(["node", "--data", str(tmp_path), *arguments]) == code
    assert error in capsys.readouterr().err
