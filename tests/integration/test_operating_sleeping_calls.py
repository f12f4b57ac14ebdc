"""Commands, backups and retention meet sleeping calls, on a real system in this process."""

import asyncio
import json
import re
from dataclasses import dataclass, field
from unittest.mock import Mock

import pytest

from local_system.waiting import eventually
from trilogue.cli import main as cli
from trilogue.client import CallFailed, SyncClient
from trilogue.cluster import App, Context, launch
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.restore import restore_backup

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 180
ODD_NAME = "approval \x1b[2J\u202e"
app = App("shop")
steps: list[str] = []


@app.actor
@dataclass
class Order:
    notes: list[str] = field(default_factory=list)

    def note(self, text: str) -> None:
        self.notes.append(text)

    async def approve(self, ctx: Context, name: str = "approval") -> str | None:
        await ctx.once("reserve", steps.append, "reserve")
        try:
            return await ctx.receive(name, str, timeout=86_400)
        except asyncio.CancelledError:
            await ctx.once("release", steps.append, "release")
            raise

    async def delegate(self, ctx: Context) -> str | None:
        return await ctx.actor(Order, "child").approve()

    async def spread(self, ctx: Context, count: int) -> None:
        await asyncio.gather(*(ctx.actor(Order, "part").note("") for _ in range(count)))
        await ctx.receive("approval")

    async def nap(self, ctx: Context, seconds: float) -> str:
        await ctx.sleep("nap", seconds)
        return "rested"


@pytest.fixture
def trilogue(tmp_path, capsys):
    def run(*words):
        capsys.readouterr()
        code = cli.run([*words, "--data", str(tmp_path / "data")])
        printed = capsys.readouterr()
        return json.loads(printed.out) if "--json" in words else (code, printed.out + printed.err)

    steps.clear()
    return run


def start(data, **options):
    return launch(data=data, in_process=True, allow_tmpfs=True, **options)


def until_suspended(trilogue, *keys):
    for key in keys:
        eventually(lambda: trilogue("timeline", "Order", key, "--json")["status"] == "suspended", DEADLINE_S, f"{key} sleeps")  # noqa: B023


def test_commands_list_unfinished_calls_as_text_and_count_what_they_omit(tmp_path, trilogue):
    with start(tmp_path / "data"), app.start(), SyncClient("ann") as client:
        assert trilogue("calls") == (0, "no unfinished call matches\n")
        client.actor(Order, "17").approve.start(ODD_NAME)
        client.actor(Order, "job").spread.start(210)
        until_suspended(trilogue, "17", "job")

        code, text = trilogue("calls", "--limit", "1")
        assert re.search(r"Order +17 +1 +approve +suspended +signal:approval \\x1b\[2J\\u202e .*\nmore calls", text), text
        assert (code, "\x1b" in text) == (0, False)
        [call] = app.calls(client, waits_for="signal:approval")
        row = {"class": "Order", "id": "job", "seq": 1, "method": "spread", "status": "suspended", "queued": 0, "due_ms": None}
        row |= {"waits_for": ["signal:approval"], "at_ms": pytest.approx(1000 * call.stored_at.timestamp(), abs=1)}
        assert trilogue("calls", "Order", "--waits-for", "signal:approval", "--json") == {"calls": [row], "more": False}
        assert [trilogue("calls", *words)[0] for words in (["Ordre"], ["--status", "late"])] == [2, 2]
        assert re.search("omitted: 11 of 211 steps\n +210 of 210 awaited calls", trilogue("timeline", "Order", "job")[1])


def test_commands_show_a_wait_as_text_report_no_backlog_and_stop_the_call(tmp_path, trilogue):
    with start(tmp_path / "data"), app.start(), SyncClient("ann") as client:
        order = client.actor(Order, "17")
        order.note("first")
        handle = order.approve.start(ODD_NAME)
        client.actor(Order, "new").approve.start()
        handle.signal("other", 7)
        order.note.send("queued")
        until_suspended(trilogue, "17", "new")

        wait = r"waits for signal 'approval \\x1b\[2J\\u202e' since \d{4}-.* until \d{4}-"
        code, text = trilogue("timeline", "Order", "17")
        assert re.search(rf"signal other is not received yet: 7\n +suspended: {wait}", text), text
        assert (code, "\x1b" in text, text.endswith("Order/17 is suspended\n")) == (0, False, True)
        assert re.search(wait, trilogue("state", "Order", "17")[1])
        assert trilogue("state", "Order", "17", "--json")["wait"]["signals"] == [ODD_NAME]
        assert "its call is sleeping" in trilogue("state", "Order", "new")[1]
        assert "behind  nothing" in trilogue("handlers", "status")[1]
        assert re.search(r"handler_oldest_seconds\{.*\} 0(\.0)?\n", trilogue("metrics")[1])

        assert trilogue("handlers", "skip", "shop", "--all", "--stop")[0] == 2
        assert trilogue("handlers", "skip", "shop", "Order/17", "Order/none", "--stop") == (
            0,
            "Order/17 has had its call stopped\nOrder/none has no unfinished call\n",
        )
        with pytest.raises(CallFailed, match="stopped"):
            handle.result()
        assert steps == ["reserve", "reserve", "release"]
        assert re.search(r"approve\(.*\n( +step .*\n)* +stopped\n", trilogue("timeline", "Order", "17")[1])


def test_a_restored_system_continues_the_sleeps_signals_and_stops_of_its_backup(tmp_path, trilogue):
    with start(tmp_path / "data"), SyncClient("ann") as client:
        with app.start():
            handles = {key: client.actor(Order, key).approve.start() for key in ("signalled", "stopped")}
            client.actor(Order, "parent").delegate.start()
            until_suspended(trilogue, *handles, "child")
            client.actor(Order, "nap").nap.start(3)
            eventually(
                lambda: trilogue("timeline", "Order", "nap", "--json")["status"] in ("suspended", "idle"),
                DEADLINE_S,
                "it sleeps",
            )
        assert handles["signalled"].signal("approval", "before")
        assert handles["stopped"].cancel(running=True)
        assert trilogue("backup", "--to", str(tmp_path / "backup"))[0] == 0
        assert client.actor(Order, "child").approve.handle(1).signal("approval", "lost", key="once")
    restore_backup(Directory(tmp_path / "backup"), tmp_path / "restored", Mock())
    with start(tmp_path / "restored"), app.start(), SyncClient("ann") as client:
        assert client.actor(Order, "signalled").approve.handle(1).result() == "before"
        with pytest.raises(CallFailed, match="stopped"):
            client.actor(Order, "stopped").approve.handle(1).result()
        assert client.actor(Order, "nap").nap.handle(1).result() == "rested"
        assert client.actor(Order, "child").approve.handle(1).signal("approval", "again", key="once")
        assert client.actor(Order, "parent").delegate.handle(1).result() == "again"
    assert steps == ["reserve"] * 3 + ["release"]


@pytest.mark.long
def test_retention_spares_a_sleeping_call_and_its_caller_whom_doctor_leaves_alone(tmp_path, trilogue):
    def is_deleted(key):
        found = trilogue("timeline", "Order", key, "--json")
        return [(one["kind"], one["method"] is not None) for one in found["entries"]] == [("deleted", True)]

    with start(tmp_path / "data", keep_for="2s"), SyncClient("ann") as client:
        parent, child, sleeper = (client.actor(Order, key) for key in ("parent", "child", "sleeper"))
        with app.start():
            parent.delegate.start()
            sleeper.nap.start(45)
            eventually(lambda: all(map(is_deleted, ("parent", "child", "sleeper"))), DEADLINE_S, "the messages have expired")
            eventually(lambda: "behind  nothing" in trilogue("handlers", "status")[1], DEADLINE_S, "the parent sleeps")
            assert "Order/" not in trilogue("doctor")[1] + trilogue("status")[1] + trilogue("handlers", "status")[1]
        with app.start():
            handle = parent.delegate.handle(1)
            assert not handle.done()
            assert child.approve.handle(1).signal("approval", "yes")
            assert (handle.result(), handle.done()) == ("yes", True)
            assert sleeper.nap.handle(1).result() == "rested"
    assert steps == ["reserve"]
