"""The runner takes a scenario's stages, rounds and faults in order, and counts the anomalies of every system."""

from contextlib import contextmanager

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.harness import runner, scratch
from trilogue.bench.harness.baseline import HardwareBaseline
from trilogue.bench.harness.runner import Bench, Entrant, Scenario, Stage
from trilogue.bench.harness.system import SystemOptions
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Shape
from trilogue.bench.output.report import Measurement, Progress

FIRST, SECOND, KILL = (Shape(name, name, "send", 2, 4) for name in ("first", "second", "kill"))


class ScriptedTrial:
    """Clients that note each step in `log`, and fail at the workload `failing`."""

    def __init__(self, name, log, lost, failing):
        self.name, self.log, self.lost, self.failing = name, log, lost, failing

    def run(self, shape, seconds=0):
        if shape.name == self.failing:
            raise Unavailable("a server has exited")
        self.log.append(f"{self.name} {shape.name}")
        return Measurement(shape=shape, messages=10, seconds=1.0)

    def settle(self, deferral_s, machines):
        pass

    def verify(self):
        self.log.append(f"{self.name} verifies")
        return Anomalies(lost=self.lost)


@pytest.fixture
def bench(monkeypatch, tmp_path):
    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "ext4")
    monkeypatch.setattr(runner, "measure_baseline", lambda *_: HardwareBaseline([1], [1]))
    return Bench(SystemOptions(data=tmp_path), 1, Progress())


def entrant(name, log, lost=0, failing="", **fields):
    @contextmanager
    def clients():
        try:
            yield ScriptedTrial(name, log, lost, failing)
        finally:
            log.append(f"{name} stops")

    return Entrant(clients(), name=name, **fields)


def test_a_fault_runs_once_after_the_rounds_and_the_measures_follow_the_verification(bench):
    log = []
    entrants = [
        entrant("a", log, faults={"kill": lambda trial, shape: trial.run(shape)}, warm_up=(SECOND, 1)),
        entrant("b", log, skips=["kill"], size=3),
    ]
    run = bench.run(Scenario([Stage([FIRST, KILL], entrants)], {}, rounds=1, measures={"steps": lambda: len(log)}))
    assert log[:5] == ["a second", "a first", "b first", "a first", "b first"]
    assert log[5:] == ["a kill", "a verifies", "a stops", "b verifies", "b stops"]
    assert {name: [*own] for name, own in run.measured.items()} == {"a": ["first", "kill"], "b": ["first"]}
    assert (run.report.messages, run.measured["b"]["first"].shape.callers, run.measures) == (30, 6, {"steps": 10})


@pytest.mark.parametrize("wrong", ["trilogue", "peer"])
def test_an_anomaly_of_any_system_in_any_stage_fails_the_benchmark(bench, wrong):
    first = Stage([FIRST], [entrant(name, [], lost=2 * (name == wrong)) for name in ("trilogue", "peer")])
    run = bench.run(Scenario([first, Stage([SECOND], [entrant("trilogue", [])])], {}, rounds=2))
    result = run.totalling([run.measured["trilogue"]["second"]]).result("calls")
    assert (result.messages, result.lost, run.outcome(result, "fast").failed) == (20, 2, True)


def test_a_system_that_fails_ends_the_run_unless_the_scenario_outlives_that(bench):
    def run(**options):
        entrants = [entrant("a", log, failing="second"), entrant("b", log)]
        return bench.run(Scenario([Stage([FIRST, SECOND], entrants)], {}, rounds=1, **options))

    log = []
    with pytest.raises(Unavailable, match="a server has exited"):
        run()
    assert log[-2:] == ["b stops", "a stops"]
    found = run(outlives_failures=True)
    assert (found.failures, [*found.measured]) == ({"a": "a server has exited"}, ["b"])
    assert found.outcome(found.result("peers"), "fast").headline.startswith("FAILED: ")
