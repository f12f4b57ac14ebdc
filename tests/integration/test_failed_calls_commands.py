"""The commands list, count and resume failed calls."""

import contextlib
import io
import json
import re
import shlex
import sys

import pytest
import typer

from bounded_system import give_clients
from local_system.scripts import DEADLINE_S
from local_system.waiting import eventually
from shops import paying
from shops.paying import Order, Zone, app, world
from trilogue import CallFailed, SyncClient, TerminalError, launch
from trilogue.cli import main as cli
from trilogue.client.commit_io import resuming

pytestmark = pytest.mark.part("programs")
new_world = paying.new_world


@pytest.fixture
def trilogue(tmp_path, capsys):
    def run(line):
        words = shlex.split(line)
        capsys.readouterr()
        code = cli.run(words if "--data" in words else [*words, "--data", str(tmp_path / "data")])
        printed = "".join(capsys.readouterr())
        assert all(line.isprintable() for line in printed.split("\n"))
        return code, json.loads(printed) if "--json" in words else printed

    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True, partitions=1), app.start():
        yield run


@pytest.fixture
def client(trilogue):
    """Fail three orders, one of them inside a parent, and refuse six calls."""
    with SyncClient("ann") as client:
        methods = [client.actor(Order, "a").pay, client.actor(Order, "b").pay, client.actor(Zone, "z").order]
        for method in [*methods, *[client.actor(Order, "a").refuse] * 6]:
            with contextlib.suppress(CallFailed, TerminalError, KeyError):
                method()
        yield client


def listed(trilogue, options=""):
    calls = trilogue(f"calls --status failed --json {options}")[1]["calls"]
    return [f"{one['class']}/{one['id']}.{one['method']}" for one in calls]


def suggested(text):
    return re.findall(r"`trilogue (handlers retry .*?)`", text)


def test_failed_calls_are_listed_and_counted_and_no_flood_hides_a_kind(trilogue, client, monkeypatch):
    assert trilogue("calls") == (0, "no unfinished call matches\n")
    assert listed(trilogue, "Order --method pay --since 1h") == ["Order/a.pay", "Order/b.pay", "Order/child.pay"]
    assert listed(trilogue, "--limit 3") == ["Order/a.refuse", "Order/child.pay", "Zone/z.order"]
    assert trilogue("calls --status failed --until 1h") == (0, "no failed call matches\n")
    text = trilogue("calls --status failed --limit 9")[1]
    assert re.search(r"Order +b +1 +pay +\d{4}-.* KeyError +'trackng'", text)
    assert "more calls match" in text
    code, text = trilogue("handlers status")
    assert code == 0
    assert re.search(r"3 calls of Order.pay with KeyError.*6 calls of Order.refuse refused with TerminalError", text, re.DOTALL)
    assert re.findall(r'handler_failed_calls\{.*kind="(\w+)".*\} (\d+)', trilogue("metrics")[1]) == [
        ("error", "4"),
        ("refusal", "6"),
    ]
    [finding] = [one for one in trilogue("doctor --json")[1]["findings"] if one["topic"] == "calls"]
    assert (finding["advice"], "4 failed calls (3 of Order.pay with KeyError, 1 of Zone.order with" in finding["found"]) == (
        "",
        True,
    )
    give_clients(monkeypatch, failures_counted_max=8)
    failed = trilogue("handlers status --json")[1]["groups"][0]["failed"]
    assert [(one["count"], one["exact"]) for one in failed["kinds"]] == [(3, True), (1, True), (4, False)]
    assert "at least 4 calls of Order.refuse" in trilogue("handlers status")[1]
    give_clients(monkeypatch, failures_count_ms=0)
    code, text = trilogue("handlers status")
    assert (code, "could not be counted" in text) == (0, True)


def test_discarding_asks_first_and_takes_only_the_selected_calls(trilogue, client):
    assert re.search(r"kept +[\d.]+ \w+ of failed calls; `trilogue handlers discard", trilogue("handlers status")[1])
    code, text = trilogue("handlers discard shop")
    assert (code, "10 failed calls to discard" in text, "pass --yes" in text) == (2, True, True)
    assert trilogue("handlers discard shop --seq 1 --yes")[0] == 2
    assert trilogue("handlers discard shop Order/b --seq 1 --yes --json")[1]["discarded"] == 1
    code, report = trilogue("handlers discard shop --method refuse --yes --json")
    assert (code, report["discarded"], report["kept"], report["bytes"]) == (0, 6, [], report["kinds"][0]["bytes"])
    assert listed(trilogue) == ["Order/a.pay", "Order/child.pay", "Zone/z.order"]
    for unmatched in ("--method refuse", "Order/a Order/b", "Order/a Order/typo"):
        assert trilogue(f"handlers discard shop {unmatched} --yes")[0] == 2
    assert trilogue("handlers retry shop Order/a Order/typo --status failed --yes")[0] == 2
    assert listed(trilogue) == ["Order/a.pay", "Order/child.pay", "Zone/z.order"]


def test_the_suggested_commands_resume_what_was_counted_once(trilogue, client, monkeypatch):
    world.error = None
    assert trilogue("handlers retry shop --all") == (0, "no session is eligible\n")
    [of_actor] = suggested(trilogue("handlers retry shop Order/b")[1])
    code, text = trilogue(of_actor)
    assert (code, "1 failed call to resume" in text, "pass --yes" in text) == (2, True, True)
    of_kind, of_one = suggested(trilogue("calls --status failed --error-type KeyError --since 1h --until 2099-01-01")[1])
    assert trilogue(f"{of_one} --yes")[1].startswith("call 1 to Order/a continues as call 8\n")
    assert trilogue(of_one) == (0, "call 1 to Order/a continues as call 8\n")
    assert client.actor(Order, "a").pay.handle(8).result().key == "shop/Order/a/1"
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: False)
    code, text = trilogue(of_kind)
    assert (code, "other actors have made 1 of them" in text, len(listed(trilogue))) == (1, True, 9)

    def fail_another_and_agree(*_, **__):
        with pytest.raises((CallFailed, TerminalError)):
            client.actor(Order, "late").refuse()
        return True

    monkeypatch.setattr(typer, "confirm", fail_another_and_agree)
    assert trilogue("handlers retry shop --status failed --class Order --method pay")[0] == 0
    assert trilogue("handlers retry shop Zone/z Order/late --status failed")[0] == 0
    eventually(lambda: not trilogue("calls --json")[1]["calls"], DEADLINE_S, "the continuations have run")
    assert listed(trilogue) == [*["Order/a.refuse"] * 6, *["Order/late.refuse"] * 2]
    assert len(world.charges) == len(set(world.charges)) == 3
    assert trilogue(of_kind) == (0, "no failed call matches\n")


def test_bad_selections_and_calls_that_cannot_be_resumed_are_reported(trilogue, client, monkeypatch, tmp_path):
    for line, expected_code, words in [
        ("calls --error-type KeyError", 2, "add --status failed"),
        ("handlers retry shop --all --method pay", 2, "add --status failed"),
        ("handlers retry shop --status parked", 2, "only failed"),
        ("handlers retry shop --all --include-closed", 2, "add --status failed"),
        ("handlers retry shop Order/b --anyway --afresh", 2, "choose one"),
        ("handlers retry shop --anyway", 2, "name the sessions"),
        ("handlers retry shop --seq 1", 2, "exactly one actor"),
        ("handlers retry shop Order --status failed", 2, "CLASS/ID"),
        ("handlers retry shop --status failed --class Ordre", 2, "its classes: Order, Zone"),
        ("handlers retry shpo --status failed", 2, "existing apps: shop"),
        ("handlers retry shop Order/b --seq 7 --yes", 1, "keeps no failed call 7"),
    ]:
        code, text = trilogue(line)
        assert (code, words in text) == (expected_code, True), (line, text)

    async def deleted(*_):
        return None

    monkeypatch.setattr(resuming, "read_work", deleted)
    code, report = trilogue("handlers retry shop Order/b --status failed --yes --json")
    assert (code, report["resumed"], [one["seq"] for one in report["refused"]]) == (1, [], [1])
    assert trilogue(f"tokens new web --write-prefix= --read-prefix= --to {tmp_path / 'web.token'}")[0] == 0
    address = trilogue("status --json")[1]["addresses"][0]
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "web.token"))
    with contextlib.redirect_stderr(errors := io.StringIO()):
        assert cli.run(["handlers", "retry", "shop", "--status", "failed", "--yes", "--address", address]) != 0
    assert "may not resume calls" in errors.getvalue()


def parked(trilogue):
    return [one["id"] for one in trilogue("calls --status parked --json")[1]["calls"]]


def test_a_choice_reaches_only_the_calls_that_were_named_or_shown(trilogue):
    with SyncClient("ann") as client:
        client.actor(Order, "bug").bill.send()
        handles = {id: client.actor(Order, id).place.start() for id in "abcde"}
        eventually(lambda: len(listed(trilogue)) == 5 and parked(trilogue), DEADLINE_S, "all calls have failed")
        world.error = None
        assert "repeats its finished steps" in trilogue("handlers retry shop Order/e --status failed --afresh --yes")[1]
        trilogue("handlers retry shop --status failed --yes")
        eventually(lambda: parked(trilogue) == ["a", "b", "bug", "c", "d"], DEADLINE_S, "the resumed calls are parked")
        for command in "handlers status", "status", "doctor":
            text = " ".join(trilogue(command)[1].split())
            assert re.search(r"--anyway Order/\w` to go on, or `.*? --afresh Order/\w`", text), text
            assert "fix it, then" in text
        anyway, _ = suggested(trilogue("timeline Order a")[1].splitlines()[-1])
        assert trilogue(anyway) == (0, "Order/a is being retried\n")
        assert trilogue("handlers retry shop Order/b --seq 1 --anyway") == (0, "Order/b is being retried\n")
        code, text = trilogue("handlers retry shop --all --afresh")
        assert (code, re.findall(r"(Order/\w+): .*'refund'", text)) == (2, ["Order/c", "Order/d"])
        assert "left out: 1 session parked for other reasons" in text
        assert trilogue("handlers retry shop --all --afresh --yes --json")[1]["changed"] == {"Order/c": True, "Order/d": True}
        assert [one.resume().result(DEADLINE_S).count for one in handles.values()] == 5 * [1]
        assert [sum(f"Order/{id}/" in key for key in world.charges) for id in handles] == [1, 1, 2, 2, 2]
        assert parked(trilogue) == ["bug"]


def test_closed_calls_and_refusals_are_left_out_unless_they_are_selected(trilogue, client):
    client.actor(Order, "b").pay.handle(1).cancel()
    world.error = None
    left_out = "1 closed call (to select, pass --include-closed) and 6 refusals (to select, pass --include-refusals)"
    text = trilogue("calls --status failed")[1]
    assert re.search(r"Order +b +1 +pay .* closed", text)
    assert left_out in text
    assert "failed, closed" in trilogue("timeline Order b")[1]
    counts = trilogue("handlers status --json")[1]["groups"][0]["failed"]
    assert (counts["errors"], counts["refusals"], counts["closed"]) == (3, 6, 1)
    code, text = trilogue(f"{suggested(text)[0]} --yes")
    assert (code, "3 calls are resumed" in text, left_out in text) == (0, True, True)
    eventually(lambda: not trilogue("calls --json")[1]["calls"], DEADLINE_S, "the continuations have run")
    assert listed(trilogue) == [*["Order/a.refuse"] * 6, "Order/b.pay"]
    assert not [one for one in trilogue("doctor --json")[1]["findings"] if one["topic"] == "calls"]
    assert suggested(trilogue("handlers status")[1] + trilogue("handlers retry shop Order/a Order/b")[1]) == []
    for options, resumed, closed, refusals in [
        ("--include-refusals", 6, 1, 0),
        ("--error-type TerminalError", 6, 0, 0),
        ("--include-closed", 1, 0, 6),
    ]:
        report = trilogue(f"handlers retry shop --status failed --yes --json {options}")[1]
        assert (len(report["resumed"]), report["left_out"]) == (resumed, {"closed": closed, "refusals": refusals})
        eventually(lambda: not trilogue("calls --json")[1]["calls"], DEADLINE_S, "the continuations have run")
