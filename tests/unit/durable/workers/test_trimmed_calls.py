"""No actor or handler builds a state that lacks trimmed messages unnoticed, even if it has handled none yet."""

from dataclasses import dataclass

import pytest

from trilogue import App

pytestmark = pytest.mark.real_clock

app = App("tills")


@app.actor
@dataclass
class Till:
    cents: int = 0

    def add(self, cents: int) -> int:
        self.cents += cents
        return self.cents


@pytest.mark.parametrize(("trimmed", "total"), [(1, 1110), (3, 1000)])
def test_a_new_actor_whose_first_calls_were_trimmed_is_parked_until_they_are_skipped(system, trimmed, total):
    till = system.client.actor(Till, "a")
    for cents in 1, 10, 100:
        till.add.send(cents)
    system.client.trim("Till/a", before=trimmed + 1)
    system.allow_failures()
    system.start(app)
    system.settle()
    [failure] = system.failures
    assert f"messages 1 to {trimmed} were trimmed before they were handled" in str(failure)
    system.skip("Till/a")
    assert till.add(1000) == total


def test_calls_that_were_deleted_with_their_actor_park_nothing(system):
    till = system.client.actor(Till, "a")
    till.add.send(1)
    system.client.delete("Till/a")
    system.start(app)
    assert till.add(10) == 10


def counting(**options):
    counters = App("counters", **options)

    @counters.on("room-*")
    def count(event, ctx):
        ctx.state["seqs"] = [*ctx.state.get("seqs", []), event.seq]

    return counters


def send_and_trim(system, room):
    for _ in range(3):
        system.client.send(room, b"")
    system.client.trim(room, before=3)


def test_a_new_handler_is_parked_until_the_trimmed_messages_are_skipped(system):
    send_and_trim(system, "room-1")
    system.allow_failures()
    system.start(counters := counting())
    system.settle()
    [failure] = system.failures
    assert "messages 1 to 2 were trimmed before they were handled" in str(failure)
    system.skip("room-1")
    system.settle()
    assert counters.state(system.client, "room-1") == {"seqs": [3]}


@pytest.mark.parametrize("begin", ["first", "now"])
def test_an_app_accepts_only_the_gaps_before_its_chosen_beginning(system, begin):
    send_and_trim(system, "room-old")
    system.allow_failures()
    system.start(counters := counting(begin=begin))
    system.settle()
    system.stop(counters)
    system.client.send("room-old", b"")
    send_and_trim(system, "room-new")
    system.start(counters)
    system.settle()
    assert [failure.session for failure in system.failures] == ["room-new"]
    assert counters.state(system.client, "room-old") == {"seqs": [3, 4] if begin == "first" else [4]}
