"""An actor never runs later calls on a state that lacks trimmed ones, even if it has run none yet."""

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
