"""The saga and the fan-out of docs/actors.md work, also at every crash point."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from sizes import full_size
from trilogue.client import CallFailed, CallTimeout
from trilogue.cluster import App, Context, TerminalError
from trilogue.testing import TestSystem, at_every_crash_point

EXAMPLES = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[3] / "docs/actors.md").read_text(), re.DOTALL)
SERVICES = ("flight", "hotel", "car")
app = App("travel")


@app.actor
@dataclass
class Stock:
    count: int = 2
    calls: int = 0

    def left(self) -> int:
        self.calls += 1
        return self.count

    def reserve(self, count: int) -> None:
        if count > self.count:
            raise TerminalError("sold out")
        self.count -= count

    def release(self, count: int) -> None:
        self.count += count


documented = {"__name__": __name__, "app": app, "Stock": Stock, "asyncio": asyncio, "dataclass": dataclass}
documented |= {cls.__name__: cls for cls in (CallFailed, CallTimeout, Context)}
for example in EXAMPLES:
    exec(compile(example, "actors.md", "exec", dont_inherit=True), documented)


@pytest.fixture
def system():
    with TestSystem(app, timeout_s=600) as system:
        yield system


def counts(system):
    system.settle()
    return [app.state(system.client, f"Stock/{name}").count for name in SERVICES]


def test_each_example_has_at_most_fifteen_lines():
    assert max(len(example.splitlines()) for example in EXAMPLES) <= 15


@at_every_crash_point
def test_the_saga_books_everything(system):
    system.client.actor(documented["Trip"], 1).book()
    assert counts(system) == [1, 1, 1]


@at_every_crash_point
def test_the_saga_undoes_its_bookings_if_the_last_one_fails(system):
    system.client.actor(Stock, "car").reserve(2)
    with pytest.raises(TerminalError, match="sold out"):
        system.client.actor(documented["Trip"], 1).book()
    assert counts(system) == [2, 2, 0]


def fan_out(system, actors):
    assert system.client.actor(documented["Shop"], 1).total.options(timeout_s=None)([*map(str, range(actors))]) == 2 * actors
    system.settle()
    assert app.table(system.client, Stock)["calls"].to_pylist() == [1] * actors


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("actors", [3, full_size(500)])
@at_every_crash_point
def test_the_fan_out_calls_each_actor_once(system, actors):
    fan_out(system, actors)


@pytest.mark.parametrize("at", ["before_send", "after_send", "before_commit", "after_commit"])
def test_a_fan_out_to_500_actors_survives_a_crash_halfway(system, at):
    system.crash(at, nth=250)
    fan_out(system, 500)
