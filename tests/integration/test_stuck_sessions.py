"""`status`, `handlers status`, `doctor` and the metrics report hung, parked and retrying sessions."""

import json
import re

import pytest

from bounded_system import give_clients, look_patiently
from local_system.scripts import DEADLINE_S
from local_system.waiting import eventually
from shops import plain
from trilogue.cli import main as cli
from trilogue.client import SyncClient
from trilogue.cluster import RetryPolicy, launch
from trilogue.durable.management import group_status

pytestmark = pytest.mark.part("programs")


@pytest.fixture
def trilogue(tmp_path, monkeypatch, capsys):
    """Start a system, and return a function that runs a command on it and returns its exit code and its output."""
    give_clients(monkeypatch, hung_ms=1_000)
    look_patiently(monkeypatch, DEADLINE_S)

    def run(*words):
        capsys.readouterr()
        code = cli.run([*words, "--data", str(tmp_path / "data")])
        output, errors = capsys.readouterr()
        assert output, errors
        return code, json.loads(output) if "--json" in words else output

    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True):
        yield run


@pytest.fixture
def shop(trilogue):
    """Run a worker, and return a client, an actor class, and an event that ends all slow calls."""
    app, order, released = plain.new_app()

    def fail(event, ctx):
        raise OSError("no route")

    app.on("mail/*", retry=RetryPolicy(attempts=1))(fail)
    app.on("sms/*", retry=RetryPolicy(first_delay_s=30))(fail)
    with app.start(), SyncClient("ann") as client:
        try:
            yield client, order, released
        finally:
            released.set()


def wait_until_stuck(trilogue, **counts):
    def stuck():
        return {one["kind"]: one["count"] for one in trilogue("status", "--json")[1].get("stuck", ())}

    eventually(lambda: stuck() == counts, DEADLINE_S, lambda: f"{counts} are stuck, not {stuck()}")


def findings(trilogue):
    return [one for one in trilogue("doctor", "--json")[1]["findings"] if one["topic"] == "handlers"]


def metrics(trilogue):
    lines = re.findall(r"^ray_trilogue_handler_(\w+)\{.*\} (.*)$", trilogue("metrics")[1], re.MULTILINE)
    return {name: float(value) for name, value in lines}


def test_a_hung_call_is_named_everywhere_and_changes_no_exit_code_of_a_status(trilogue, shop):
    client, order, released = shop
    for k in range(5):
        client.actor(order, f"{k}\x1b[2J").hang.start()
    wait_until_stuck(trilogue, hung=5)
    code, text = trilogue("status")
    assert code == 0
    assert re.search(r"shop has 5 sessions whose call has made no progress for up to .*'Order/\d\\x1b\[2J' and 2 more", text)
    code, text = trilogue("handlers", "status")
    assert (code, text.count("at message 1: its call has been running without progress on"), "\x1b" in text) == (0, 5, False)
    [finding] = findings(trilogue)
    assert "trilogue handlers status" in finding["advice"]
    found = metrics(trilogue)
    assert (found["hung_sessions"], found["blocked_workers"], found["hung_seconds"] >= 1) == (5, 0, True)
    released.set()
    wait_until_stuck(trilogue)
    assert {"stuck", "unexamined"}.isdisjoint(trilogue("status", "--json")[1])
    assert (findings(trilogue), metrics(trilogue)["hung_seconds"]) == ([], 0)


@pytest.mark.parametrize("method", ["block", "block_in_coroutine", "block_in_child_task"])
def test_a_call_that_blocks_its_worker_is_named(trilogue, shop, method):
    client, order, released = shop
    getattr(client.actor(order, "17"), method).start()
    wait_until_stuck(trilogue, blocking=1)
    [hung] = trilogue("handlers", "status", "--json")[1]["groups"][0]["hung"]
    assert (hung["session"], hung["seq"], hung["blocks_worker"]) == ("Order/17", 1, True)
    assert "and restart the worker" in trilogue("handlers", "status")[1]
    assert metrics(trilogue)["blocked_workers"] == 1
    released.set()
    wait_until_stuck(trilogue)


def test_parked_and_retrying_sessions_are_reported_and_paused_ones_are_not(trilogue, shop):
    client, order, _ = shop
    client.actor(order, "17").hang.start()
    for session in ("mail/1", "mail/2", "sms/1"):
        client.send(session, b"")
    wait_until_stuck(trilogue, parked=2, retrying=1, hung=1)
    trilogue("handlers", "pause", "shop", "Order/17")
    wait_until_stuck(trilogue, parked=2, retrying=1)
    assert trilogue("status")[0] == 0
    parked, retrying = findings(trilogue)
    assert ("'mail/1'" in parked["found"], "handlers retry" in parked["advice"]) == (True, True)
    assert "'sms/1'" in retrying["found"]
    found = metrics(trilogue)
    assert (found["parked_sessions"], found["retrying_sessions"]) == (3, 1)


def test_many_parked_sessions_give_a_lower_bound_in_the_status_and_an_estimate_in_the_metrics(trilogue, shop, monkeypatch):
    client, _, _ = shop
    for k in range(30):
        client.send(f"mail/{k}", b"")
    wait_until_stuck(trilogue, parked=30)
    status = group_status.status
    monkeypatch.setattr(group_status, "status", lambda *asked, parked_max: status(*asked, parked_max=min(parked_max, 2)))
    eventually(lambda: re.search(r"shop has at least \d sessions parked", trilogue("status")[1]), DEADLINE_S, "it is bounded")
    assert metrics(trilogue)["parked_sessions"] == 30


def test_a_group_that_cannot_be_read_in_time_is_named_as_such(trilogue, shop, monkeypatch):
    async def too_slow(*_, **__):
        raise TimeoutError

    monkeypatch.setattr(group_status, "status", too_slow)
    code, found = trilogue("status", "--json")
    assert (code, found["unexamined"]) == (0, ["shop"])
    assert "shop could not be checked" in trilogue("status")[1]
