"""Work on one of an actor's many failures does not read all the others again, and still notices what was removed."""

from dataclasses import dataclass

import pytest

from bounded_system import system_with
from trilogue import App, TerminalError
from trilogue.client import NoResult
from trilogue.commits.failures import ActorFailures

pytestmark = [pytest.mark.real_clock, pytest.mark.bounds(many_notes_min=5)]

FAILURES = 30
app = App("till")


@app.actor
@dataclass
class Till:
    is_open: bool = False

    def open(self) -> None:
        self.is_open = True

    def pay(self, amount: int) -> int:
        if not self.is_open:
            raise TerminalError("closed")
        return amount


@pytest.fixture
def system(bounds):
    with system_with(bounds, app) as started:
        yield started


@pytest.fixture
def handles(system):
    till = system.client.actor(Till, "one")
    handles = [till.pay.start(amount) for amount in range(FAILURES)]
    till.open()
    system.settle()
    return handles


@pytest.mark.part("programs")
def test_resuming_each_failure_reads_each_note_a_few_times(handles, monkeypatch) -> None:
    add, read = ActorFailures.add_published, []

    def counting(self, shelf, first_seq, bodies):
        read.extend(bodies)
        add(self, shelf, first_seq, bodies)

    monkeypatch.setattr(ActorFailures, "add_published", counting)
    assert [handle.resume().result() for handle in handles] == [*range(FAILURES)]
    assert len(read) < 15 * FAILURES


@pytest.mark.part("programs")
def test_a_forgotten_actors_resumed_call_is_not_remembered(system, handles) -> None:
    assert handles[0].resume().result() == 0
    system.client.forget("Till/one")
    with pytest.raises(NoResult):
        handles[0].resume()
