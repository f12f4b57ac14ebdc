"""Every command takes an actor as CLASS/ID, and `handlers status` shows each error once."""

import json
import re
import shlex

import pytest

from shops import plain
from trilogue import App
from trilogue.cli import main as cli
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock
app, _, _ = plain.new_app()
audit = App("audit", begin="first")


@audit.on("Order/*")
def count(event, ctx):
    ctx.state["seen"] = event.seq


@app.on("event-*")
def project(event, ctx):
    ctx.state["total"] = {}[event.session] if event.body else 1 / 0


@pytest.fixture
def system(monkeypatch, tmp_path):
    with TestSystem(app, audit) as system:
        (tmp_path / "token").write_text(system.token)
        (tmp_path / "token").chmod(0o600)
        monkeypatch.setenv("TRILOGUE_ADDRESS", system.address)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        yield system


@pytest.fixture
def trilogue(system, capsys):
    def run(*words):
        capsys.readouterr()
        code = cli.run([*words])
        return code, "".join(capsys.readouterr()).strip()

    return run


@pytest.mark.part("programs")
@pytest.mark.parametrize("key", ["4", "a/b"])
def test_an_actor_is_one_word_or_two(trilogue, key):
    session = f"Order/{key}"
    for seq, actor in enumerate([[session], ["Order", key]], 1):
        assert trilogue("call", *actor, "add", "count=1") == trilogue("result", *actor, str(seq)) == (0, str(seq))
        assert json.loads(trilogue("state", *actor)[1]) == {"count": seq}
        assert json.loads(trilogue("timeline", *actor, "--json")[1])["session"] == session
    for command, said in ("pause", "is paused"), ("unpause", "is unpaused"), ("retry", "is not parked"):
        assert trilogue("handlers", command, session) == (0, f"{session} {said}")
    assert trilogue("handlers", "status", session)[1].startswith("shop\n")


def test_a_wrong_number_of_words_or_an_unknown_class_is_refused(trilogue):
    for words, error in {
        "timeline Order": "write CLASS/ID,",
        "timeline Order/4 5": "write CLASS/ID,",
        "result Order 4": "write CLASS/ID SEQ",
        "result Order/4 first": "'first' is no SEQ",
        "call Order add": "write CLASS/ID METHOD",
        "handlers skip Ordre/4": "existing classes: Order",
        "handlers discard Order/4 event-1": "'event-1' is no actor",
    }.items():
        code, said = trilogue(*words.split())
        assert (code, error in said) == (2, True), said


@pytest.mark.part("programs")
def test_each_hint_reaches_the_session_of_its_own_app(system, trilogue):
    system.allow_failures()
    for key in "4", "5":
        trilogue("call", f"Order/{key}", "add")
    system.settle()
    trilogue("handlers", "pause", "Order/4")
    trilogue("handlers", "pause", "audit", "Order/5")
    assert "`trilogue handlers unpause Order/4`" in trilogue("timeline", "Order/4")[1]
    hints = re.findall("`trilogue (handlers unpause .*?)`", trilogue("handlers", "status")[1])
    assert sorted(hints) == ["handlers unpause Order/4", "handlers unpause audit Order/5"]
    assert all(trilogue(*shlex.split(hint))[1].endswith("is unpaused") for hint in hints)


@pytest.mark.part("programs")
def test_the_calls_of_one_actor_are_listed_and_resumed_alone(system, trilogue):
    system.allow_failures()
    for key in "4", "5":
        trilogue("call", f"Order/{key}", "fail")
    listed = json.loads(trilogue("calls", "Order/4", "--status", "failed", "--json")[1])["calls"]
    assert [one["id"] for one in listed] == ["4"]
    hints = re.findall("`trilogue (handlers retry .*?)`", trilogue("calls", "Order/4", "--status", "failed")[1])
    assert [hint.split()[-1] for hint in hints] == ["Order/4", "Order/4"]
    assert "call 1 to Order/4 continues as call 2" in trilogue(*shlex.split(hints[0]), "--yes")[1]


@pytest.mark.parametrize("words", ["Order/4", "shop --all --json", "--help"])
def test_resume_is_no_command_and_names_both_meanings(capsys, words):
    assert cli.run(["handlers", "resume", *words.split()]) == 2
    assert re.search("handlers unpause.*handlers retry", capsys.readouterr().err)


@pytest.mark.part("programs")
def test_the_status_shows_each_error_once_with_the_status_of_its_sessions(system, trilogue):
    system.allow_failures()
    system.client.post_many([(f"event-{k}", b"x" if k else b"") for k in range(41)]).result()
    system.advance(seconds=10)
    _, said = trilogue("handlers", "status", "shop")
    assert (said.count("KeyError"), said.count("ZeroDivisionError"), "parked" in said) == (1, 1, False)
    assert "39 more are retrying in the same way: event-" in said
