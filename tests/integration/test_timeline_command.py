"""`trilogue timeline`, and what `trilogue tail` shows of a schedule."""

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from local_system.scripts import DEADLINE_S
from local_system.waiting import eventually
from trilogue.cli import main as cli
from trilogue.client import SyncClient
from trilogue.cluster import App, Context, TerminalError, launch

pytestmark = pytest.mark.part("programs")

TEXT = "<b>\x1b[2J\u202e"
app = App("shop")


@app.actor
@dataclass
class Order:
    def add(self, item: str) -> str:
        return item

    async def pay(self, ctx: Context) -> None:
        await ctx.once(TEXT, str, 7)
        raise TerminalError(TEXT)

    async def ship(self, ctx: Context) -> None:
        ctx.emit(TEXT)
        await ctx.receive(TEXT, timeout=86_400)


@pytest.fixture
def trilogue(tmp_path, capsys):
    def run(*words):
        capsys.readouterr()
        code = cli.run([*words, "--data", str(tmp_path / "data")])
        printed = capsys.readouterr()
        return json.loads(printed.out) if "--json" in words else (code, printed.out + printed.err)

    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True), app.start():
        yield run


def test_the_command_prints_calls_steps_tracebacks_and_schedules_as_text(trilogue):
    assert trilogue("timeline", "Order", "17") == (0, "Order/17 has had no call\n")
    with SyncClient("ann") as client:
        order = client.actor(Order, "17")
        order.add(TEXT)
        order.add.schedule(at=datetime(2071, 6, 15, 12, tzinfo=UTC), name="unpaid")("later")
        order.pay.send()
    eventually(lambda: trilogue("timeline", "Order", "17", "--json")["status"] == "parked", DEADLINE_S, "the actor is parked")
    code, text = trilogue("timeline", "Order", "17")
    assert (code, "\x1b" in text, "\u202e" in text) == (0, False, False)
    expected = r"""1 .* ann  add\(item="<b>.*succeeded: "<b>.*one-way pay\(\)\s+step <b>.* succeeded: "7"\s+parked.*
        .*\| +raise TerminalError\(TEXT\).*due  2071-06-1.* add\(item="later"\) name unpaid
Order/17 is parked: `trilogue handlers retry --data \S+ Order/17`"""
    assert re.search(expected, text, re.DOTALL), text
    page = trilogue("timeline", "Order", "17", "--json", "--before", "3", "--limit", "1")
    assert ([one["seq"] for one in page["entries"]], page["older"]) == ([2], 2)
    assert trilogue("timeline", "Order", "17", "--json")["entries"][-1]["result"] == {"json": TEXT}
    assert "name unpaid, at 2071-06-15 12:00:00 UTC" in trilogue("tail", "Order/17")[1]
    code, text = trilogue("timeline", "Ordre", "17")
    assert (code, "existing classes: Order" in text) == (2, True)


def test_progress_prints_a_calls_status_its_wait_and_its_last_event(trilogue):
    with SyncClient("ann") as client:
        client.actor(Order, "17").ship.start()
    eventually(lambda: trilogue("progress", "Order/17", "1", "--json")["status"] == "suspended", DEADLINE_S, "the call waits")
    report = trilogue("progress", "Order/17", "1", "--json")
    assert (report["waits_for"], report["last_event"]) == ([f"signal:{TEXT}"], {"position": 1, "step": "", "value": TEXT})
    code, text = trilogue("progress", "Order/17", "1")
    assert (code, "\x1b" in text, "\u202e" in text) == (0, False, False)
    assert re.fullmatch(r'status +suspended\nwaits for +signal:<b>.*\ndue +20.*\nlast event +"<b>.*\n', text), text
    code, text = trilogue("progress", "Order/17", "2")
    assert (code, "has no call 2" in text) == (2, True)
